//! The CPU time that a mount and its servers spend on a large file, beside MooseFS.

use std::fs::File;
use std::io::Read;

use pohmelfs_kit::node::Node;

use super::files::{noise, store};
use crate::machine::{MIB, process_ids, processor_time};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::Side;
use crate::table::Table;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let size = plan.mebibytes(512);
    let bytes = noise(MIB);
    let mut method = format!("User and system time for a file of {size} MiB with three replicas.");
    let clusters = Vec::from_iter(plan.builds().iter().map(|build| Ours::start(plan, build, 3, 3)));
    let mut sides = Vec::from_iter(clusters.iter().map(|ours| {
        let servers = Vec::from_iter(ours.cluster.nodes.iter().map(Node::process_id));
        (Side::ours(ours, "POHMELFS", "writeback", None), servers)
    }));
    sides.extend(Side::moosefs(None, &mut method).map(|side| (side, process_ids("^mfs(master|chunk)"))));
    let mut table = Table::new(method).ratio("POHMELFS", "MooseFS");
    for run in 0..plan.runs(3) {
        for (side, servers) in &mut sides {
            // The files stay, because freeing their blocks would count for the next run.
            let path = side.root.join(run.to_string());
            let read = || {
                let mut file = File::open(&path).unwrap();
                let mut buffer = vec![0; MIB];
                (0..size).for_each(|_| file.read_exact(&mut buffer).unwrap());
            };
            let write = || store(&path, &bytes, size);
            for (what, work) in [("write", &write as &dyn Fn()), ("cold read", &read)] {
                // The daemon of MooseFS outlives its unmount by a moment.
                let unmounted = side.process_ids();
                side.remount();
                plan.drop_caches();
                // With a page cache, the caller does a part of the copying.
                let mut client = [side.process_ids(), vec![std::process::id()]].concat();
                client.retain(|id| !unmounted.contains(id));
                let before =
                    [("client", &client), ("servers", &*servers)].map(|(who, ids)| (who, ids, spent(ids)));
                work();
                for (who, ids, before) in before {
                    let per_gib = (spent(ids) - before) * 1024.0 / size as f64;
                    table.add(&format!("{what}, {who}, s/GiB"), &side.column, per_gib);
                }
            }
        }
    }
    vec![table]
}

fn spent(processes: &[u32]) -> f64 {
    processes.iter().map(|id| processor_time(*id)[0]).sum()
}
