//! Copies the newest whole state out of the directory of a stopped server.
//!
//! Holds: that directory is only read. sled writes whenever it opens a database, so it gets a copy. A view
//! counts whatever its manifest says, provided that all its records add up to its stamp.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::StateConfig;
use super::manifest::Manifest;
use super::record::StateStamp;
use super::recover::{self, OpenedEngine};
use super::snapshots::Snapshots;
use super::tables::Tables;
use crate::StoreError;
use crate::runtime::disk::Disk;

/// Bytes that are copied at a time.
const PIECE_LEN: usize = 1 << 20;

/// Makes a view in `config.dir` from the newest view or snapshot in `from` that verifies, or an empty view.
/// Adds a note for each one that does not verify.
pub(super) fn copy(
    config: &StateConfig,
    own: &Tables,
    from: &Path,
    notes: &mut Vec<String>,
) -> Result<OpenedEngine, StoreError> {
    let disk = &*config.disk;
    let tables = Arc::new(Tables::at(&config.disk, from, config.cache_bytes)?);
    own.number_after(&tables);
    let opened = |number, engine, stamp| OpenedEngine {
        engine,
        stamp,
        manifest: Manifest::new(number, ""),
        rebuilt: None,
    };
    let mut number = 0;
    let mut best = opened(number, recover::open_engine(config, number)?.0, StateStamp::default());
    let views = recover::views(disk, from).inspect_err(|e| notes.push(e.to_string()));
    for (_, path) in views.unwrap_or_default() {
        number += 1;
        let to = recover::view_dir(&config.dir, number);
        let verified = copy_tree(disk, &path, &to)
            .map_err(|e| StoreError::of_disk(format!("copying the view to {}", to.display()), &e))
            .and_then(|()| recover::open_or_convert(config, &tables, &mut number))
            .and_then(|(engine, stamp)| engine.verify().map(|()| opened(number, engine, stamp)));
        match verified {
            Ok(view) if view.stamp.position.index > best.stamp.position.index => best = view,
            Ok(_) => {}
            Err(e) if e.is_full => return Err(e),
            Err(e) => notes.push(format!("{} cannot be used: {}", path.display(), e.reason)),
        }
    }
    let index = best.stamp.position.index;
    let mut paths = Snapshots::at(config.disk.clone(), from.join("snapshots")).after(index)?;
    let bases = recover::bases(disk, from).inspect_err(|e| notes.push(e.to_string())).unwrap_or_default();
    paths.extend(bases.into_iter().filter(|(_, stamp)| stamp.position.index > index).map(|(path, _)| path));
    for path in paths {
        number += 1;
        match recover::load(config, &tables, number, &path)? {
            Ok((engine, stamp)) => return Ok(opened(number, engine, stamp)),
            Err(fault) => notes.push(format!("{} cannot be used: {fault}", path.display())),
        }
    }
    Ok(best)
}

fn copy_tree(disk: &dyn Disk, from: &Path, to: &Path) -> io::Result<()> {
    disk.make_dir(to)?;
    for entry in disk.list(from)? {
        let from = from.join(&entry.name);
        let to = to.join(&entry.name);
        if entry.is_dir {
            copy_tree(disk, &from, &to)?;
            continue;
        }
        let source = disk.open(&from)?;
        let target = disk.create(&to)?;
        for offset in (0..source.length()?).step_by(PIECE_LEN) {
            target.write_at(&source.read_at(offset, PIECE_LEN)?, offset)?;
        }
    }
    Ok(())
}
