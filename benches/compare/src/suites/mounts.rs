//! The suites that run the work of `files` on several sides: `mount`, `link` and `keys`.

use std::time::Duration;

use super::files::{PARTS, Run};
use crate::link::Link;
use crate::machine::{MIB, has, output, sh};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::sides::{MODES, Side};
use crate::table::Table;

fn clusters(plan: &Plan) -> Vec<Ours> {
    plan.builds().iter().map(|build| Ours::start(plan, build, 3, 3)).collect()
}

pub fn mount(plan: &Plan) -> Vec<Table> {
    let mut clusters = clusters(plan);
    let time = plan.time(3_000);
    let mut method = format!("Three replicas, {time:?} for each rate. A cold row begins with a new mount.");
    let mut sides = vec![Side::disk()];
    if has("bindfs") {
        let nothing_kept = ["-o", "entry_timeout=0,attr_timeout=0,negative_timeout=0"];
        sides.push(Side::bindfs("passthrough, no names kept", &nothing_kept));
        sides.push(Side::bindfs("passthrough", &[]));
        method += &format!(" The passthrough is {}.", sh("bindfs --version | head -n1"));
    }
    sides.extend(Side::moosefs(None, &mut method));
    let first = sides.len();
    sides.extend(
        clusters.iter().flat_map(|ours| MODES.map(|(name, mode)| Side::ours(ours, name, mode, None))),
    );
    let transport = sides[first].transport(&clusters[0]);
    sides.retain(|side| !plan.without.iter().any(|words| side.column.starts_with(words)));
    let mut table = Table::new(format!("{method}\nOur mounts use the transport `{transport}`."))
        .ratio("write-back", "passthrough")
        .ratio("write-back", "MooseFS");
    for _ in 0..plan.runs(3) {
        for part in PARTS.into_iter().filter(|part| plan.has(part)) {
            Run::part(part, plan, time, &mut sides, &mut table);
        }
        if plan.has("metadata") {
            for ours in clusters.iter() {
                creates(ours, time, &ours.build.column("write-through"), &mut table);
            }
        }
        if plan.has("metadata") {
            for ours in clusters.iter() {
                replacement(ours, &mut table);
            }
        }
        // The first side of a row meets the background work of the row before.
        sides.reverse();
        clusters.reverse();
    }
    vec![table]
}

pub fn link(plan: &Plan) -> Vec<Table> {
    let clusters = clusters(plan);
    let link = Link::new(Duration::from_millis(1));
    let mut method = format!(
        "Three replicas. A round trip between mount and servers takes {:.2} ms.\n\
         A cold row begins with a new mount.",
        link.round_trip_ms()
    );
    let mut sides = Vec::from_iter(Side::moosefs(Some(&link), &mut method));
    sides.extend(clusters.iter().map(|ours| Side::ours(ours, "write-back", "writeback", Some(&link))));
    let mut table = Table::new(method).ratio("write-back", "MooseFS");
    let parts = if plan.only.is_empty() { vec!["tree".into()] } else { plan.only.clone() };
    for part in (0..plan.runs(3)).flat_map(|_| &parts) {
        Run::part(part, plan, plan.time(3_000), &mut sides, &mut table);
    }
    vec![table]
}

/// The turns are short, because the speed of a disk drifts. They make few files, because background work
/// slows both clusters down. Each run has new clusters, because the ratio of one pair can be off by a tenth
/// for as long as that pair runs. Lookups are left out, because clients answer them from their own records.
pub fn keys(plan: &Plan) -> Vec<Table> {
    let time = plan.time(100);
    let size = plan.mebibytes(64);
    let turn_count = plan.size(20, 1);
    let mut table = Table::new(format!(
        "In each run, a new cluster with keys and one without take {turn_count} turns\n\
         of {time:?} or {size} MiB. \
         The mounts write through."
    ))
    .ratio("with keys", "without keys");
    for _ in 0..plan.runs(5) {
        let mut clusters = Vec::new();
        let mut sides = Vec::new();
        let mut turns = Table::default();
        for build in plan.builds() {
            for (name, no_keys) in [("without keys", true), ("with keys", false)] {
                let mut plan = plan.clone();
                plan.no_keys = no_keys;
                let ours = Ours::start(&plan, &build, 3, 3);
                sides.extend(plan.has("mount").then(|| Side::ours(&ours, name, "nowriteback", None)));
                clusters.push((ours, build.column(name)));
            }
        }
        for part in ["calls", "mount", "bulk"].into_iter().filter(|part| plan.has(part)) {
            for _ in 0..turn_count {
                match part {
                    "calls" => {
                        clusters.iter().for_each(|(ours, column)| creates(ours, time, column, &mut turns))
                    }
                    "bulk" => clusters.iter().for_each(|(ours, column)| bulk(ours, size, column, &mut turns)),
                    _ => ["metadata", "small"]
                        .iter()
                        .for_each(|part| Run::part(part, plan, time, &mut sides, &mut turns)),
                }
                clusters.reverse();
                sides.reverse();
            }
        }
        table.add_medians(&turns);
    }
    vec![table]
}

/// The longest write during `mount --replace`. A program without that command gets no figure.
fn replacement(ours: &Ours, table: &mut Table) {
    if !output(ours.command("mount").arg("--help")).contains("--replace") {
        return;
    }
    for (name, mode) in [("write-through", "nowriteback"), ("write-back", "writeback")] {
        let side = Side::ours(ours, name, mode, None);
        let file = std::fs::File::create(side.root.join("replaced")).unwrap();
        let mut replacing = ours
            .command("mount --replace")
            .arg(&side.root)
            .stdout(std::process::Stdio::null())
            .spawn()
            .unwrap();
        let mut longest = Duration::ZERO;
        while replacing.try_wait().unwrap().is_none() {
            let began = std::time::Instant::now();
            std::os::unix::fs::FileExt::write_all_at(&file, &[1; 4096], 0).unwrap();
            longest = longest.max(began.elapsed());
        }
        assert!(replacing.wait().unwrap().success());
        table.add(
            "pause while the program is replaced, ms",
            &ours.build.column(name),
            longest.as_secs_f64() * 1e3,
        );
    }
}

fn creates(ours: &Ours, time: Duration, column: &str, table: &mut Table) {
    for line in ours.bench_meta(time, "--no-lookups --callers 1,16") {
        let row = format!("without a mount: create, {} at a time, 1/s", line["callers"]);
        table.add(&row, column, line["rate"].as_f64().unwrap());
    }
}

fn bulk(ours: &Ours, size: usize, column: &str, table: &mut Table) {
    for line in ours.bench(&format!("data --size {size}M")) {
        let row = format!("without a mount: {}, MiB/s", line["what"].as_str().unwrap());
        table.add(&row, column, line["bytes_per_second"].as_f64().unwrap() / MIB as f64);
    }
}
