//! The second pass over a tree in which nothing has changed: `fs put --update`, and rsync into a mount.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use crate::machine::{has, memory, new_dir, output};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::Side;
use crate::table::Table;

const FILES_PER_DIR: u64 = 100;
const PUT: &str = "`fs put`";
const RSYNC: &str = "rsync into a mount";

pub fn measure(plan: &Plan) -> Vec<Table> {
    let mut table = Table::new(format!(
        "Three metadata and three data servers. Files of 100 bytes, {FILES_PER_DIR} in a directory.\n\
         `fs put -rp --update --delete`, and `rsync -aHAX --delete` into a new mount that writes back."
    ))
    .ratio(PUT, RSYNC);
    for count in plan.inodes(&[100_000]) {
        // An older build has no `--update`.
        let mut ours = Ours::start(plan, &plan.builds()[0], 3, 3);
        let tree = new_dir().join("tree");
        fill(&tree, count);
        let mut add =
            |what: &str, column, figure| table.add(&format!("{count} files, {what}"), column, figure);
        let mut put = ours.command("fs put -rp --update --delete");
        let (time, peak, _) = watch(put.arg(&tree).arg("/"));
        add("first pass, s", PUT, time);
        add("first pass, peak MiB", PUT, peak);
        ours.settle();
        for _ in 0..plan.runs(3) {
            let (time, peak, said) = watch(&mut put);
            assert!(said.starts_with("0 copied"), "{said}");
            add("second pass, s", PUT, time);
            add("second pass, peak MiB", PUT, peak);
            if has("rsync") {
                let mount = Side::ours(&ours, RSYNC, "writeback", None);
                for what in ["second pass, s", "third pass, on the same mount, s"] {
                    let began = Instant::now();
                    let said =
                        output(Command::new("rsync").args(["-aHAXi", "--delete"]).args([&tree, &mount.root]));
                    add(what, RSYNC, began.elapsed().as_secs_f64());
                    assert_eq!(said, "");
                }
            }
        }
    }
    vec![table]
}

fn fill(tree: &Path, count: u64) {
    for file in 0..count {
        let dir = tree.join((file / FILES_PER_DIR).to_string());
        fs::create_dir_all(&dir).unwrap();
        fs::write(dir.join(file.to_string()), [7; 100]).unwrap();
    }
}

/// Runs a command that prints little. Returns its seconds, its peak memory in MiB, and its output.
fn watch(command: &mut Command) -> (f64, f64, String) {
    let began = Instant::now();
    let mut peak = f64::NAN;
    let child = command.stdout(Stdio::piped()).spawn().unwrap();
    while let Some(so_far) = memory(child.id(), "VmHWM:") {
        peak = so_far;
        std::thread::sleep(Duration::from_millis(5));
    }
    let ran = child.wait_with_output().unwrap();
    assert!(ran.status.success(), "{command:?}: {ran:?}");
    (began.elapsed().as_secs_f64(), peak, String::from_utf8_lossy(&ran.stdout).into_owned())
}
