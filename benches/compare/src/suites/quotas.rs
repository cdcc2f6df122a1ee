//! What quotas and the trash cost, how exactly a quota fills, and how long `du` and a restore take.

use std::fs::{self, File};
use std::io::{ErrorKind, Write};

use pohmelfs_base::types::ROOT_INODE;
use pohmelfs_base::types::space::Account;

use crate::calls::together;
use crate::machine::{MIB, seconds, wait};
use crate::names::Names;
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::{MODES, Side};
use crate::table::Table;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let count = plan.size(10_000, 100);
    let mut costs = Table::new(format!("Files a second: {count} files of 8 KiB, eight directories deep."))
        .ratio("quota and trash", "neither");
    let mut figures = Table::new("Three metadata and three data servers.".into());
    for _ in 0..plan.runs(1) {
        // An older build has no quotas.
        let ours = Ours::start(plan, &plan.builds()[0], 3, 3);
        make_and_remove(&ours, count, "neither", &mut costs);
        ours.order("quota set / --bytes 100T");
        ours.order("trash set / --keep 1d");
        make_and_remove(&ours, count, "quota and trash", &mut costs);
        let took = seconds(|| ours.order("trash restore /writeback"));
        figures.add("`trash restore`, files a second", "figure", f64::from(count) / took);
        figures.add("16 writers on four mounts fill a quota, %", "figure", fill(&ours, plan.size(1024, 16)));
        let (client, mut names) = (ours.uncached_client(), Names::default());
        for inodes in plan.inodes(&[10_000_000]) {
            names.fill(&ours, inodes);
            let took =
                seconds(|| assert!(wait(client.quota(Account::Dir(ROOT_INODE))).unwrap().usage.is_some()));
            figures.add(&format!("the sums of {inodes} inodes, ms"), "figure", 1e3 * took);
        }
        wait(client.close());
    }
    vec![costs, figures]
}

fn make_and_remove(ours: &Ours, count: u32, column: &str, table: &mut Table) {
    for (name, mode) in MODES {
        let side = Side::ours(ours, name, mode, None);
        let top = side.root.join(mode);
        let dir = top.join("2/3/4/5/6/7/8");
        fs::create_dir_all(&dir).unwrap();
        let made = seconds(|| {
            (0..count).for_each(|number| fs::write(dir.join(number.to_string()), [7; 8192]).unwrap());
            File::open(&dir).unwrap().sync_all().unwrap();
        });
        table.add(&format!("making, {name}"), column, f64::from(count) / made);
        let removed = seconds(|| {
            fs::remove_dir_all(&top).unwrap();
            File::open(&side.root).unwrap().sync_all().unwrap();
        });
        table.add(&format!("removing, {name}"), column, f64::from(count) / removed);
    }
}

/// How many percent of a quota are written before each writer has got EDQUOT.
fn fill(ours: &Ours, mebibytes: usize) -> f64 {
    ours.order("fs mkdir /full");
    ours.order(&format!("quota set /full --bytes {mebibytes}M"));
    let sides = [(); 4].map(|()| Side::ours(ours, "writer", "writeback", None));
    let paths = Vec::from_iter((0..16).map(|writer| sides[writer % 4].root.join(format!("full/{writer}"))));
    together(paths.len(), &|writer| {
        let (mut file, bytes) = (File::create(&paths[writer]).unwrap(), vec![7; MIB]);
        let error = (0..=mebibytes).find_map(|_| file.write_all(&bytes).err()).unwrap();
        assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
        file.sync_all().unwrap();
    });
    let written: u64 = paths.iter().map(|path| path.metadata().unwrap().len()).sum();
    100.0 * written as f64 / (mebibytes * MIB) as f64
}
