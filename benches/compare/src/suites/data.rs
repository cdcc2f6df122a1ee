//! One large file with `pohmelfs fs`, compared with the disk alone: rates, processor time and memory.

use std::process::{Command, Stdio};
use std::time::Duration;

use crate::machine::{has, memory, processor_time, seconds, sh};
use crate::ours::{Ours, growth, most, peak_mib, processor_seconds, resident_mib};
use crate::plan::Plan;
use crate::table::Table;

const DISK: &str = "the disk alone";

pub fn measure(plan: &Plan) -> Vec<Table> {
    let size = plan.mebibytes(1024);
    let has_fio = has("fio");
    let mut rates = Table::new(format!("A file of {size} MiB with three replicas.")).ratio("POHMELFS", DISK);
    let mut costs = Table::new("What these transfers cost.".into());
    let clusters: Vec<Ours> = plan.builds().iter().map(|build| Ours::start(plan, build, 3, 3)).collect();
    sh(&format!("head -c {size}M /dev/urandom >source"));
    for run in 0..plan.runs(3) {
        for (verb, operands) in
            [("put", format!("source /{run}")), ("cat", format!("/{run}")), ("get", format!("/{run} back"))]
        {
            let mut add = |column: &str, rate: f64, copies: f64| {
                rates.add(&format!("`{verb}`, MiB/s"), column, rate);
                if verb == "put" {
                    rates.add("`put`, MiB/s that reach the disk", column, rate * copies);
                }
            };
            if has_fio {
                plan.drop_caches();
                add(DISK, disk_rate(verb, size), 1.0);
            }
            for ours in &clusters {
                plan.drop_caches();
                if verb == "put" {
                    sh("cat source >/dev/null");
                }
                let took = transfer(ours, verb, &operands, size, &mut costs);
                add(&ours.build.column("POHMELFS"), size as f64 / took, 3.0);
                if verb == "get" {
                    sh("cmp source back && rm -f back disk copy");
                }
            }
        }
    }
    for Ours { cluster, build, .. } in &clusters {
        for (role, nodes) in [("data", cluster.data()), ("metadata", cluster.meta())] {
            let column = build.column("POHMELFS");
            costs.add(
                &format!("{role} server: resident at the end, MiB"),
                &column,
                most(nodes, resident_mib),
            );
            costs.add(&format!("{role} server: resident at most, MiB"), &column, most(nodes, peak_mib));
        }
    }
    vec![rates, costs]
}

/// MiB per second of the local work that corresponds to `verb`.
fn disk_rate(verb: &str, size: usize) -> f64 {
    let way = match verb {
        "put" => "write",
        "cat" => "read",
        _ => return size as f64 / seconds(|| sh("dd if=disk of=copy bs=1M conv=fsync")),
    };
    let fio = "fio --name disk --filename disk --bs 1M --end_fsync=1 --ioengine psync --output-format json";
    let report: serde_json::Value = sh(&format!("{fio} --rw {way} --size {size}M")).parse().unwrap();
    report["jobs"][0][way]["bw"].as_f64().unwrap() / 1024.0
}

/// Runs `pohmelfs fs`, adds its costs to the table, and returns its seconds.
fn transfer(ours: &Ours, verb: &str, operands: &str, size: usize, costs: &mut Table) -> f64 {
    let children = || processor_time(std::process::id())[1];
    let before = children();
    let mut peak = 0.0;
    let mut took = 0.0;
    let servers = growth(&ours.cluster.nodes, processor_seconds, || {
        took = seconds(|| peak = peak_of(ours.command(&format!("fs {verb} {operands}"))));
    });
    let (meta, data) = servers.split_at(ours.cluster.meta().len());
    let column = ours.build.column("POHMELFS");
    for (who, times) in
        [("client", &[children() - before][..]), ("data servers", data), ("metadata servers", meta)]
    {
        let per_gib = times.iter().sum::<f64>() * 1024.0 / size as f64;
        costs.add(&format!("`{verb}`, {who}: processor seconds a GiB"), &column, per_gib);
    }
    costs.add(&format!("`{verb}`, client: resident at most, MiB"), &column, peak);
    took
}

/// Runs a command, and returns the last peak of its memory that could be read, in MiB.
fn peak_of(mut command: Command) -> f64 {
    let mut child = command.stdout(Stdio::null()).spawn().unwrap();
    let mut peak = f64::NAN;
    while child.try_wait().unwrap().is_none() {
        peak = memory(child.id(), "VmHWM:").unwrap_or(peak);
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(child.wait().unwrap().success(), "{command:?} failed");
    peak
}
