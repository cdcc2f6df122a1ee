//! What quotas and the trash cost, how exactly a quota fills, and how long `du` and a restore take.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};

use pohmelfs_base::types::ROOT_INODE;
use pohmelfs_base::types::space::Account;

use super::writers;
use crate::calls::together;
use crate::machine::{MIB, seconds, wait};
use crate::names::Names;
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::Side;
use crate::table::Table;

const ORDERS: [&str; 2] = ["quota set / --bytes 100T", "trash set / --keep 1d"];

pub fn measure(plan: &Plan) -> Vec<Table> {
    let costs = || writers::compare(plan, &[("neither", &[]), ("quota and trash", &ORDERS)]).0;
    plan.has("writers").then(costs).into_iter().chain(plan.has("limits").then(|| limits(plan))).collect()
}

fn limits(plan: &Plan) -> Table {
    let mut figures = Table::new("Three metadata and three data servers.".into());
    // An older build has no quotas.
    let ours = Ours::start(plan, &plan.builds()[0], 3, 3);
    ORDERS.iter().for_each(|words| ours.order(words));
    figures.add("`trash restore`, files a second", "figure", restore(&ours, plan.size(10_000, 100)));
    figures.add("16 writers on four mounts fill a quota, %", "figure", fill(&ours, plan.size(1024, 16)));
    let client = ours.uncached_client();
    let mut names = Names::default();
    for inodes in plan.inodes(&[10_000_000]) {
        names.fill(&ours, inodes);
        let took = seconds(|| assert!(wait(client.quota(Account::Dir(ROOT_INODE))).unwrap().usage.is_some()));
        figures.add(&format!("the sums of {inodes} inodes, ms"), "figure", 1e3 * took);
    }
    wait(client.close());
    figures
}

fn restore(ours: &Ours, count: usize) -> f64 {
    let side = Side::ours(ours, "remover", "writeback", None);
    let dir = side.root.join("removed");
    fs::create_dir(&dir).unwrap();
    writers::make(&dir, count);
    fs::remove_dir_all(&dir).unwrap();
    drop(side);
    count as f64 / seconds(|| ours.order("trash restore /removed"))
}

/// How many percent of a quota are written before each writer has got EDQUOT.
fn fill(ours: &Ours, mebibytes: usize) -> f64 {
    ours.order("fs mkdir /full");
    ours.order(&format!("quota set /full --bytes {mebibytes}M"));
    let sides = [(); 4].map(|()| Side::ours(ours, "writer", "writeback", None));
    let paths = Vec::from_iter((0..16).map(|writer| sides[writer % 4].root.join(format!("full/{writer}"))));
    together(paths.len(), &|writer| {
        let mut file = File::create(&paths[writer]).unwrap();
        let bytes = vec![7; MIB];
        let error = (0..=mebibytes).find_map(|_| file.write_all(&bytes).err()).unwrap();
        assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
        file.sync_all().unwrap();
    });
    let written: u64 = paths.iter().map(|path| path.metadata().unwrap().len()).sum();
    100.0 * written as f64 / (mebibytes * MIB) as f64
}
