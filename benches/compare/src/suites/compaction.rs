//! Extents, space and read speed of two fragmented files, before and after compaction.

use std::time::Duration;

use pohmelfs_kit::Shape;
use pohmelfs_kit::fragments::{BLOCK, append, layout, overwrite};
use pohmelfs_kit::wait::until_within;

use crate::machine::{MIB, seconds, wait};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::table::Table;

pub fn measure(plan: &Plan) -> Vec<Table> {
    let (len, pages, lines) = plan.size((64 * BLOCK, 100_000, 1_000_000), (BLOCK, 1_500, 8_000));
    let mut table = Table::new(format!(
        "One metadata and three data servers.\n\
         `/image` has {} MiB and {pages} overwrites, `/log` {lines} lines.",
        len / MIB
    ));
    for build in (0..plan.runs(1)).flat_map(|_| plan.builds()) {
        let ours = Ours::of(
            plan,
            &build,
            Shape { meta: 1, meta_timers: "rewrite_ms = 300".into(), ..Shape::default() },
        );
        ours.order("workers pause rewrite");
        let client = wait(ours.cluster.client());
        let files =
            [("/image", wait(overwrite(&client, len, pages))), ("/log", wait(append(&client, lines)))];
        let mut look = |column: String| {
            for (path, bytes) in &files {
                let (extents, in_blocks, inline) = wait(layout(&client, path));
                let mut add = |what, figure| table.add(&format!("`{path}`: {what}"), &column, figure);
                add("extents", extents as f64);
                add("bytes in blocks, for each byte", in_blocks);
                add("bytes in the metadata, for each byte", inline);
                add("`fs cat`, MB/s", bytes.len() as f64 / 1e6 / read(&ours, path, bytes));
            }
        };
        look(build.column("before"));
        ours.order("workers resume rewrite");
        let blocks = |bytes: &[u8]| bytes.len().div_ceil(BLOCK);
        let took = seconds(|| {
            for (path, bytes) in &files {
                wait(until_within(Duration::from_secs(600), "whole blocks", async || {
                    read(&ours, path, bytes);
                    match layout(&client, path).await {
                        (extents, space, _) if extents == blocks(bytes) && space < 1.01 => Ok(()),
                        other => Err(format!("{path}: {other:?}")),
                    }
                }));
            }
        });
        let wanted: u64 = files.iter().map(|(_, bytes)| 3 * blocks(bytes) as u64).sum();
        wait(pohmelfs_kit::until("the old blocks to be deleted", async || {
            let count = ours.cluster.block_count().await?;
            if count == wanted { Ok(()) } else { Err(format!("{count} replicas instead of {wanted}")) }
        }));
        look(build.column("after"));
        table.add("compacting both while they are read, s", &build.column("after"), took);
        assert_eq!(wait(ours.cluster.check()), Vec::<String>::new());
        wait(client.close());
    }
    vec![table]
}

/// Reads a file and compares it. Returns the seconds of the read.
fn read(ours: &Ours, path: &str, bytes: &[u8]) -> f64 {
    let began = std::time::Instant::now();
    let ran = ours.command("fs cat").arg(path).output().unwrap();
    let took = began.elapsed().as_secs_f64();
    assert!(ran.stdout == bytes, "{path} differs: {}", String::from_utf8_lossy(&ran.stderr));
    took
}
