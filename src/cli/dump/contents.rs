//! The contents of a dump, counted while it is written or read.

use std::fs::File;
use std::io::BufReader;
use std::path::Path;

use bytes::Bytes;
use indicatif::ProgressBar;
use serde_json::json;

use super::super::Failure;
use super::super::text;
use super::file::{DumpHeader, DumpReader};
use crate::namespace::{
    DumpRecord, Restored, SuperblockInfo, ViewError, dump_record, dumped_lineage, is_dumped_bucket,
    is_dumped_sites,
};
use crate::types::{DataNode, Level, NodeState};

/// Size of the read buffer, in bytes.
const BUFFER_LEN: usize = 1 << 20;

/// What a dump contains.
#[derive(Debug)]
pub(crate) struct DumpContents {
    pub(crate) header: DumpHeader,
    /// Identity and counters of the namespace; `None` until that record was read.
    pub(crate) superblock: Option<SuperblockInfo>,
    /// Data servers in the dump's cluster map.
    pub(crate) data: Vec<DataNode>,
    pub(crate) inode_count: u64,
    /// Blocks on data servers that files refer to.
    pub(crate) block_count: u64,
    pub(crate) session_count: u64,
    /// Format level of the dump's cluster.
    pub(crate) level: Level,
    pub(crate) has_sites: bool,
    pub(crate) has_versions: bool,
    /// The restores that led to the dumped state, the newest last.
    pub(super) lineage: Vec<Restored>,
    /// Size of the file in bytes.
    pub(crate) len: u64,
}

impl DumpContents {
    /// Starts with the header of a dump; no record is counted yet.
    pub(crate) fn new(header: DumpHeader) -> Self {
        Self {
            header,
            superblock: None,
            data: Vec::new(),
            inode_count: 0,
            block_count: 0,
            session_count: 0,
            level: Level::FIRST,
            has_sites: false,
            has_versions: false,
            lineage: Vec::new(),
            len: 0,
        }
    }

    /// Counts a record.
    ///
    /// # Errors
    /// If this program does not know the record's format.
    pub(crate) fn add(&mut self, key: &[u8], value: &Bytes) -> Result<(), String> {
        let unknown = |e: ViewError| format!("{}: use a later version of pohmelfs", e.reason);
        match dump_record(key, value).map_err(unknown)? {
            DumpRecord::Superblock(superblock) => self.superblock = Some(superblock),
            DumpRecord::Inode => self.inode_count += 1,
            DumpRecord::Block => self.block_count += 1,
            DumpRecord::DataNode(node) => self.data.push(node),
            DumpRecord::Session => self.session_count += 1,
            DumpRecord::Level(level) => self.level = level,
            DumpRecord::Other if is_dumped_sites(key) => self.has_sites = true,
            DumpRecord::Other if is_dumped_bucket(key) => self.has_versions = true,
            DumpRecord::Other => {
                self.lineage.extend(dumped_lineage(key, value).map_err(unknown)?.unwrap_or_default())
            }
        }
        Ok(())
    }

    /// Reads a whole file and checks everything in it.
    pub(crate) fn verify(path: &Path) -> Result<Self, Failure> {
        let at = |e: &dyn std::fmt::Display| Failure::new(format!("{}: {e}", path.display()));
        let (mut reader, bar) = open(path)?;
        let mut contents = Self::new(reader.header.clone());
        contents.len = bar.length().unwrap_or_default();
        while let Some(block) = reader.block().map_err(|e| at(&e))? {
            for (key, value) in &block.records {
                contents.add(key, value).map_err(|e| at(&e))?;
            }
        }
        bar.finish_and_clear();
        if contents.superblock.is_none() {
            return Err(at(
                &"the dump is from a cluster that was not founded yet: there is nothing to restore",
            ));
        }
        Ok(contents)
    }

    /// The data servers that were not removed.
    pub(crate) fn members(&self) -> impl Iterator<Item = &DataNode> {
        self.data.iter().filter(|node| node.state != NodeState::Removed)
    }

    /// The contents as JSON, for programs.
    pub(crate) fn json(&self) -> serde_json::Value {
        let stamp = &self.header.stamp;
        let data = self.data.iter().map(|n| json!({ "node": n.node, "name": n.name, "address": n.address }));
        json!({
            "cluster": stamp.cluster.to_string(),
            "index": stamp.index,
            "state_hash": stamp.tally.hash.to_string(),
            "records": stamp.tally.records,
            "taken": stamp.taken.secs(),
            "program": self.header.program,
            "inodes": self.inode_count,
            "blocks": self.block_count,
            "sessions": self.session_count,
            "data_servers": data.collect::<Vec<_>>(),
            "bytes": self.len,
        })
    }

    /// The contents as text, for people.
    pub(crate) fn words(&self) -> String {
        let stamp = &self.header.stamp;
        let names: Vec<&str> = self.members().map(|n| n.name.as_str()).collect();
        format!(
            "cluster {}, log index {}, taken {} by pohmelfs {}\nstate hash {}, {} records in {}\n{} inodes, {} blocks on {} data servers ({}), \
             {} sessions\n",
            stamp.cluster,
            stamp.index,
            text::time(stamp.taken),
            self.header.program,
            stamp.tally.hash,
            stamp.tally.records,
            text::size(self.len, false),
            self.inode_count,
            self.block_count,
            names.len(),
            names.join(", "),
            self.session_count,
        )
    }
}

/// Opens a dump, with a progress bar that shows how much of it was read.
pub(crate) fn open(path: &Path) -> Result<(DumpReader<impl std::io::Read + use<>>, ProgressBar), Failure> {
    let at = |e: &dyn std::fmt::Display| Failure::new(format!("{}: {e}", path.display()));
    if path.is_dir() {
        return Err(at(&"is a directory: name one dump file in it"));
    }
    let file = File::open(path).map_err(|e| at(&e))?;
    let len = file.metadata().map_err(|e| at(&e))?.len();
    let bar = crate::cli::progress::bytes(Some(len));
    let input = bar.wrap_read(BufReader::with_capacity(BUFFER_LEN, file));
    Ok((DumpReader::new(input).map_err(|e| at(&e))?, bar))
}
