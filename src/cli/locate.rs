//! `pohmelfs locate`: where every byte of a file is.

use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use comfy_table::{CellAlignment, ColumnConstraint, ContentArrangement, Table, presets};
use serde_json::json;

use super::connect::connect;
use super::status::terminal_width;
use super::text::{self, Out};
use super::{Failure, Global};
use crate::client::{Client, ClientOptions, ExtentLocation, Located};
use crate::types::object_versions::{FindKey, VersionId};
use crate::types::{InodeId, Name, NodeState, StorageClass};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs locate /photos/one.jpg
  pohmelfs locate --json /photos/one.jpg | jq -r '.extents[].replicas[]?.address' | sort | uniq -c

Exit codes: 0 success, 1 failure, 2 wrong arguments.")]
pub(super) struct LocateArgs {
    /// Print exact sizes in bytes
    #[arg(long)]
    bytes: bool,
    /// Print JSON
    #[arg(long)]
    json: bool,
    /// Show this version of an S3 object, which may be overwritten or deleted
    #[arg(long, value_name = "ID")]
    version_id: Option<VersionId>,
    /// A regular file
    path: PathBuf,
}

pub(super) async fn run(global: &Global, args: &LocateArgs) -> Result<ExitCode, Failure> {
    let client = connect(global, ClientOptions::default()).await?;
    let shown = show(&client, args).await;
    client.close().await;
    shown.map(|()| ExitCode::SUCCESS)
}

async fn show(client: &Client, args: &LocateArgs) -> Result<(), Failure> {
    let inode = match args.version_id {
        Some(id) => version_at(client, &args.path, id).await?,
        None => client.stat(&args.path).await?.inode,
    };
    let (attr, located) = client.locate(inode).await.map_err(|e| e.at(&args.path))?;
    let mut out = Out::new();
    if args.json {
        let extents: Vec<_> = located.iter().map(as_json).collect();
        out.json(&json!({"inode": attr.inode.0, "size": attr.size, "used": attr.used, "extents": extents}))?;
        return out.end();
    }
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_header(["OFFSET", "LENGTH", "WHERE", "GROUP", "ADDRESSES"]);
    if let Some(width) = terminal_width() {
        // Addresses that do not fit beside each other get a line each.
        table.set_width(width).set_content_arrangement(ContentArrangement::Dynamic);
        table.set_constraints([ColumnConstraint::ContentWidth; 2]);
    }
    for index in [0, 1] {
        if let Some(column) = table.column_mut(index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    for part in &located {
        let (place, group, addresses) = match &part.place {
            ExtentLocation::Hole => ("hole".to_owned(), String::new(), String::new()),
            ExtentLocation::Zero => ("zeros, reserved".to_owned(), String::new(), String::new()),
            ExtentLocation::Inline => ("inline".to_owned(), String::new(), "in the namespace".to_owned()),
            ExtentLocation::Block { block, block_offset, replicas } => {
                let each = replicas.iter().map(|r| match r.state {
                    NodeState::Up => format!("{}={}", r.name, r.address),
                    state => format!("{}={} ({state:?})", r.name, r.address),
                });
                let addresses = each.collect::<Vec<_>>().join("  ");
                let group = match block.group.class() {
                    StorageClass::DEFAULT => block.group.to_string(),
                    class => format!("{} ({class})", block.group),
                };
                (format!("block {} + {block_offset}", block.id), group, addresses)
            }
        };
        table.add_row([part.offset.to_string(), text::size(part.len, args.bytes), place, group, addresses]);
    }
    writeln!(out, "inode {}, size {}", attr.inode, text::size(attr.size, args.bytes))?;
    writeln!(out, "{table}")?;
    out.end()
}

/// The inode of a version. Any directory of the path may be the bucket.
async fn version_at(client: &Client, path: &Path, id: VersionId) -> Result<InodeId, Failure> {
    let fail = |why: &str| Failure::new(format!("{}: {why}", text::shown(path.as_os_str().as_bytes())));
    let names =
        path.iter().filter(|name| *name != "/" && *name != ".").map(|name| Name::new(name.as_bytes()));
    let names = names.collect::<Result<Vec<_>, _>>().map_err(|_| fail("no object can have this path"))?;
    for (bucket, key) in (0..names.len()).map(|len| names.split_at(len)) {
        let find =
            FindKey { bucket: bucket.to_vec(), names: key.to_vec(), version: Some(id), ..FindKey::default() };
        let found = client.find_key(find).await.map_err(|e| e.at(path))?;
        match found.version {
            Some(version) if version.is_marker => return Err(fail("this version is a delete marker")),
            Some(version) => return Ok(version.attr.inode),
            None if found.versioning.is_some() => return Err(fail("the key has no version with this id")),
            None => {}
        }
    }
    Err(fail("not in a bucket that keeps versions: `pohmelfs versioning list` shows their paths"))
}

fn as_json(part: &Located) -> serde_json::Value {
    let mut value = json!({"offset": part.offset, "len": part.len});
    match &part.place {
        ExtentLocation::Hole => value["kind"] = "hole".into(),
        ExtentLocation::Zero => value["kind"] = "zero".into(),
        ExtentLocation::Inline => value["kind"] = "inline".into(),
        ExtentLocation::Block { block, block_offset, replicas } => {
            value["kind"] = "block".into();
            value["block"] = block.id.to_string().into();
            value["block_offset"] = (*block_offset).into();
            value["block_len"] = block.len.into();
            value["checksum"] = block.checksum.to_string().into();
            value["group"] = block.group.0.into();
            value["class"] = block.group.class().to_string().into();
            value["tier"] = block.group.class().tier().to_string().into();
            let replica = |r: &crate::client::Replica| json!({"node": r.node.0, "name": r.name, "address": r.address.0, "state": format!("{:?}", r.state)});
            value["replicas"] = replicas.iter().map(replica).collect();
        }
    }
    value
}
