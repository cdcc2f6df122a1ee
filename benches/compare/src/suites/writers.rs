//! What a setting of the cluster costs the programs that make and remove small files.

use std::fs::{self, File};
use std::path::Path;

use super::files::{UNTAR, archive};
use crate::machine::{output, seconds, shell};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::{MODES, Side};
use crate::table::Table;

/// The programs work below this directory. `/other` is its neighbour.
const DEEP: &str = "tree/2/3/4/5/6/7";

/// Each column gets a cluster of its own, prepared by these commands. Ratios refer to the first column.
/// Another build gets only that column, because it may have no such settings.
pub fn compare(plan: &Plan, columns: &[(&str, &[&str])]) -> (Table, Vec<Ours>) {
    let counts = [plan.size(200, 50), plan.size(2_000, 50)];
    let method = format!(
        "Files a second, eight directories deep, with a sync at the end. The clusters take turns of {} files\n\
         (write-through) or {} (write-back). A made file has 8 KiB.",
        counts[0], counts[1]
    );
    let mut table = columns[1..].iter().fold(Table::new(method), |all, one| all.ratio(one.0, columns[0].0));
    let builds = plan.builds();
    let mut all = Vec::from_iter(columns.iter().map(|column| (&builds[0], column)));
    all.extend(builds.get(1).zip(columns.first()));
    let mut clusters = Vec::from_iter(all.iter().map(|(build, (_, orders))| {
        let ours = Ours::start(plan, build, 3, 3);
        [DEEP, "other"].iter().for_each(|dir| ours.order(&format!("fs mkdir -p /{dir}")));
        orders.iter().for_each(|words| ours.order(words));
        ours
    }));
    for ((name, mode), count) in MODES.into_iter().zip(counts) {
        let mount = |(ours, (column, _)): (_, &(&str, _))| Side::ours(ours, column, mode, None);
        let mut sides = Vec::from_iter(clusters.iter().zip(all.iter().map(|one| one.1)).map(mount));
        let mut in_turns = |what: &str, dir: &str, work: &dyn Fn(&Path)| {
            for run in 0..plan.runs(5) {
                for side in &sides {
                    let dir = side.root.join(format!("{DEEP}/{mode}-{dir}-{run}"));
                    fs::create_dir_all(&dir).unwrap();
                    plan.sync();
                    let took = seconds(|| {
                        work(&dir);
                        File::open(&side.root).unwrap().sync_all().unwrap();
                    });
                    table.add(&format!("{what}, {name}"), &side.column, count as f64 / took);
                }
                sides.reverse();
            }
        };
        archive(count);
        in_turns("making", "made", &|dir| make(dir, count));
        in_turns("unpacking", "unpacked", &|dir| drop(output(shell(UNTAR).current_dir(dir))));
        in_turns("removing", "made", &|dir| fs::remove_dir_all(dir).unwrap());
    }
    clusters.truncate(columns.len());
    (table, clusters)
}

pub fn make(dir: &Path, count: usize) {
    (0..count).for_each(|number| fs::write(dir.join(number.to_string()), [7; 8192]).unwrap());
}
