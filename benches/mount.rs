//! A benchmark for mounts, and for other filesystems to compare them with. It measures metadata calls, small
//! files, large files, and common commands on a tree.
//!
//! The program compares directories, usually one on each filesystem. It takes each measurement in all of
//! them, one right after the other, and prints the medians of several runs as Markdown. Before a cold
//! measurement it drops the caches of the whole machine, so it needs root. It uses only the standard library,
//! so it compiles in seconds.
//! Not here: starting the cluster and mounting it (`scripts/bench-mount`).
//!
//! ```text
//! mount --scratch DIR [--other NAME=DIR]... --base NAME=DIR --here NAME=DIR... [--quick] [--runs N]
//!       [--only PART] [--millis N]
//! ```
//!
//! Each directory to compare is called a side, and has a column in the table. The figures of each `--here`
//! are also given as a ratio to those of `--base`.
#![allow(clippy::unwrap_used, reason = "a measurement that fails is no measurement")]

use std::cell::RefCell;
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

const WORKERS: [usize; 2] = [1, 16];
/// Number of files in the directory that is listed and stat'ed.
const LISTED: usize = 10_000;
/// The benchmark unpacks and searches a tree of `TREE` files, with `TREE_WIDTH` files in each directory.
const TREE: usize = 5_000;
const TREE_WIDTH: usize = 100;
const MIB: usize = 1 << 20;
/// The measurements "stat, warm" and "open + read + close, warm" use only the first `WARM` files of the
/// unpacked tree. They go through these files again and again, so the files stay cached.
const WARM: usize = 1_000;

/// A part of the benchmark. Its last argument names the subdirectory to work in; that subdirectory exists in
/// each of the compared directories.
type Part = fn(&Bench, &Plan, &str);
const PARTS: [(&str, Part); 7] = [
    ("metadata", metadata),
    ("listing", listing),
    ("small", small_files),
    ("large", large_file),
    ("lines", lines),
    ("tree", tree),
    ("programs", programs),
];

/// How much work the benchmark does.
struct Plan {
    /// Duration of each measurement that repeats a call for a fixed time.
    time: Duration,
    /// Size of the large file.
    mebibytes: usize,
    /// Returns how many files the measurement "stat, cold" asks about, depending on the number of workers.
    stats: fn(workers: usize) -> usize,
    runs: usize,
}

/// One line of the table: the figures of all runs.
struct Row {
    what: String,
    workers: usize,
    unit: &'static str,
    /// For each side, the figure of each run.
    figures: Vec<Vec<f64>>,
}

/// The directories to compare, and the results so far.
struct Bench {
    /// The directories to compare, in this order: those given with `--other`, with `--base`, and with
    /// `--here`.
    sides: Vec<PathBuf>,
    /// The heading of each side's column.
    names: Vec<String>,
    /// The index in `sides` of the `--base` directory. Ratios in the table are relative to its figures.
    base: usize,
    /// A directory for temporary files, on the disk that all sides use.
    scratch: PathBuf,
    rows: RefCell<Vec<Row>>,
}

impl Bench {
    /// Runs `measure` in each of the compared directories, and adds the results to the table. A higher result
    /// is always better.
    fn figure(&self, what: &str, workers: usize, unit: &'static str, measure: impl Fn(&Path) -> f64) {
        let measure = |side: &PathBuf| {
            // All compared directories are on one disk. Without this sync, the measurement in one directory
            // would wait for the writes left over from the previous directory.
            run(&mut Command::new("sync"));
            measure(side)
        };
        let figures: Vec<f64> = self.sides.iter().map(measure).collect();
        eprintln!("{what}, {workers}: {figures:.1?} {unit}");
        let mut rows = self.rows.borrow_mut();
        let found = rows.iter().position(|row| row.what == what && row.workers == workers);
        let at = found.unwrap_or_else(|| {
            rows.push(Row { what: what.to_owned(), workers, unit, figures: vec![Vec::new(); figures.len()] });
            rows.len() - 1
        });
        for (all, figure) in rows[at].figures.iter_mut().zip(figures) {
            all.push(figure);
        }
    }

    fn print(&self) {
        println!("| what | workers | unit | {} |", self.names.join(" | "));
        println!("|{}", "---|".repeat(3 + self.names.len()));
        for row in self.rows.borrow_mut().iter_mut() {
            let medians: Vec<f64> = row.figures.iter_mut().map(|figures| median(figures)).collect();
            print!("| {} | {} | {} |", row.what, row.workers, row.unit);
            for (side, figure) in medians.iter().enumerate() {
                print!(" {figure:.0} ");
                if side > self.base {
                    print!("({:.2} x) ", figure / medians[self.base]);
                }
                print!("|");
            }
            println!();
        }
    }
}

fn median(figures: &mut [f64]) -> f64 {
    figures.sort_by(f64::total_cmp);
    figures[figures.len() / 2]
}

fn main() {
    let mut arguments = std::env::args().skip(1);
    let (mut others, mut base, mut ours, mut scratch, mut only) = (vec![], None, vec![], None, None);
    let mut plan = Plan { time: Duration::from_secs(3), mebibytes: 1024, stats: |_| LISTED, runs: 3 };
    while let Some(argument) = arguments.next() {
        let mut value = || arguments.next().expect("a value");
        match argument.as_str() {
            "--other" => others.push(value()),
            "--base" => base = Some(value()),
            "--here" => ours.push(value()),
            "--only" => only = Some(value()),
            "--scratch" => scratch = Some(PathBuf::from(value())),
            "--runs" => plan.runs = value().parse().unwrap(),
            "--millis" => plan.time = Duration::from_millis(value().parse().unwrap()),
            "--quick" => {
                plan = Plan {
                    time: Duration::from_millis(400),
                    mebibytes: 256,
                    stats: |workers| if workers == 1 { 2_000 } else { 5_000 },
                    runs: 1,
                };
            }
            // `cargo bench` and `cargo test --benches` pass these flags to every target.
            "--bench" | "--test" => {}
            other => panic!("unknown argument {other}"),
        }
    }
    let (Some(base), Some(scratch)) = (base, scratch) else {
        println!("nothing to measure: see scripts/bench-mount");
        return;
    };
    assert!(only.as_ref().is_none_or(|only| PARTS.iter().any(|(name, _)| name == only)), "no such part");
    let all = others.iter().chain([&base]).chain(&ours).map(|side| side.split_once('=').expect("NAME=DIR"));
    let (names, sides) = all.map(|(name, dir)| (name.to_owned(), PathBuf::from(dir))).unzip();
    let bench = Bench { sides, names, base: others.len(), scratch, rows: RefCell::default() };
    for run in 0..plan.runs {
        eprintln!("run {} of {}", run + 1, plan.runs);
        // Every run starts with empty directories of its own.
        let root = format!("run-{run}");
        for side in &bench.sides {
            fs::create_dir(side.join(&root)).unwrap();
        }
        for (_, part) in PARTS.iter().filter(|(name, _)| only.as_ref().is_none_or(|only| name == only)) {
            part(&bench, &plan, &root);
        }
        // The files of the last run stay: `scripts/bench-mount` deletes them together with the cluster.
        if run + 1 < plan.runs {
            for side in &bench.sides {
                fs::remove_dir_all(side.join(&root)).unwrap();
            }
        }
    }
    bench.print();
}

/// Measures `create`, `rename`, `unlink` and `mkdir`. Each worker has a directory of its own.
fn metadata(bench: &Bench, plan: &Plan, root: &str) {
    for workers in WORKERS {
        let name = format!("{root}/meta-{workers}");
        let place = |dir: &Path, worker: usize| dir.join(&name).join(worker.to_string());
        for side in &bench.sides {
            for worker in 0..workers {
                fs::create_dir_all(place(side, worker)).unwrap();
            }
        }
        bench.figure("create", workers, "1/s", |dir| {
            rate(workers, plan.time, |worker, call| {
                drop(File::create_new(place(dir, worker).join(format!("f{call}"))).unwrap());
                true
            })
        });
        bench.figure("rename", workers, "1/s", |dir| {
            rate(workers, plan.time, |worker, call| {
                let name = |call: u64| match call {
                    0 => place(dir, worker).join("f0"),
                    call => place(dir, worker).join(format!("r{}", call % 2)),
                };
                fs::rename(name(call), name(call + 1)).unwrap();
                true
            })
        });
        // Removes the files that the measurement "create" made, except `f0`, which was renamed. The files may
        // run out before the time is over.
        bench.figure("unlink", workers, "1/s", |dir| {
            rate(workers, plan.time, |worker, call| {
                match fs::remove_file(place(dir, worker).join(format!("f{}", call + 1))) {
                    Ok(()) => true,
                    Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
                    Err(e) => panic!("{e}"),
                }
            })
        });
        bench.figure("mkdir", workers, "1/s", |dir| {
            rate(workers, plan.time, |worker, call| {
                fs::create_dir(place(dir, worker).join(format!("d{call}"))).unwrap();
                true
            })
        });
    }
}

/// Reads the attributes of many files in one directory with cold caches: one by one, and with `ls -l`.
fn listing(bench: &Bench, plan: &Plan, root: &str) {
    let name = format!("{root}/listed");
    let file = |dir: &Path, index: usize| dir.join(&name).join(format!("file-{index}"));
    for side in &bench.sides {
        fs::create_dir(side.join(&name)).unwrap();
        share(16, LISTED, |index| drop(File::create_new(file(side, index)).unwrap()));
    }
    for workers in WORKERS {
        let count = (plan.stats)(workers);
        bench.figure("stat, cold", workers, "1/s", |dir| {
            drop_caches();
            share(workers, count, |index| assert!(fs::metadata(file(dir, index)).unwrap().is_file()))
        });
    }
    bench.figure("`ls -l` of 10,000, cold", 1, "names/s", |dir| {
        drop_caches();
        let began = Instant::now();
        run(Command::new("ls").arg("-l").arg(dir.join(&name)));
        per_second(LISTED, began)
    });
}

fn small_files(bench: &Bench, plan: &Plan, root: &str) {
    let bytes = noise(4096, 1);
    for workers in WORKERS {
        // Each worker has its own directory, because the kernel serializes the creates in one directory.
        let place = |dir: &Path, worker: usize| dir.join(format!("{root}/small-{workers}/{worker}"));
        for side in &bench.sides {
            (0..workers).for_each(|worker| fs::create_dir_all(place(side, worker)).unwrap());
        }
        bench.figure("create + 4 KiB + fsync", workers, "1/s", |dir| {
            rate(workers, plan.time, |worker, call| {
                let path = place(dir, worker).join(call.to_string());
                let mut file = File::create_new(path).unwrap();
                file.write_all(&bytes).unwrap();
                file.sync_all().unwrap();
                true
            })
        });
    }
}

fn large_file(bench: &Bench, plan: &Plan, root: &str) {
    let name = format!("{root}/large");
    let bytes = noise(MIB, 2);
    bench.figure("sequential write + fsync", 1, "MiB/s", |dir| {
        let began = Instant::now();
        let mut file = File::create_new(dir.join(&name)).unwrap();
        for _ in 0..plan.mebibytes {
            file.write_all(&bytes).unwrap();
        }
        file.sync_all().unwrap();
        per_second(plan.mebibytes, began)
    });
    bench.figure("sequential read, cold", 1, "MiB/s", |dir| {
        drop_caches();
        let began = Instant::now();
        let (mut file, mut buffer, mut seen) = (File::open(dir.join(&name)).unwrap(), vec![0; MIB], 0);
        loop {
            match file.read(&mut buffer).unwrap() {
                0 => break,
                count => seen += count,
            }
        }
        assert_eq!(seen, plan.mebibytes * MIB, "the file is as long as it was written");
        per_second(plan.mebibytes, began)
    });
    let read_pages = |file: &File, workers: usize, pages: usize| {
        rate(workers, plan.time, |worker, call| {
            let index = mix(((worker as u64) << 40) + call) % pages as u64;
            file.read_exact_at(&mut [0; 4096], index * 4096).unwrap();
            true
        })
    };
    for workers in WORKERS {
        bench.figure("random read of 4 KiB, cold", workers, "1/s", |dir| {
            drop_caches();
            read_pages(&File::open(dir.join(&name)).unwrap(), workers, plan.mebibytes * MIB / 4096)
        });
    }
    bench.figure("random read of 4 KiB in 16 MiB, warm", 1, "1/s", |dir| {
        let (file, pages) = (File::open(dir.join(&name)).unwrap(), 16 * MIB / 4096);
        // Fill the cache from the last page to the first, because reading in order would start a read-ahead.
        (0..pages as u64).rev().for_each(|index| file.read_exact_at(&mut [0; 4096], index * 4096).unwrap());
        read_pages(&file, 1, pages)
    });
}

/// Measures appends of single lines to a log. Then measures reads of one byte at a time, which is how the
/// shell command `read` works.
fn lines(bench: &Bench, plan: &Plan, root: &str) {
    let name = format!("{root}/log");
    bench.figure("append of 100 bytes", 1, "1/s", |dir| {
        let file = OpenOptions::new().append(true).create(true).open(dir.join(&name)).unwrap();
        rate(1, plan.time, |_, _| (&file).write_all(&[b'x'; 100]).map(|()| true).unwrap())
    });
    let name = format!("{root}/text");
    bench.figure("read of one byte", 1, "1/s", |dir| {
        fs::write(dir.join(&name), noise(MIB, 3)).unwrap();
        let file = File::open(dir.join(&name)).unwrap();
        rate(1, plan.time, |_, _| (&file).read(&mut [0]).unwrap() == 1)
    });
}

fn tree(bench: &Bench, plan: &Plan, root: &str) {
    let (name, archive) = (format!("{root}/tree"), archive(&bench.scratch));
    // Runs a shell command that goes through the whole tree, and returns files per second.
    let through = |dir: &Path, command: &str| {
        let began = Instant::now();
        run(Command::new("sh").args(["-c", command, "sh"]).arg(&archive).current_dir(dir.join(&name)));
        per_second(TREE, began)
    };
    bench.figure("untar of 5,000 files", 1, "files/s", |dir| {
        fs::create_dir(dir.join(&name)).unwrap();
        through(dir, r#"tar -xf "$1""#)
    });
    // No file contains the search text, so grep reads every file to its end, and exits with 1.
    let grep = "grep -rq 'needle in a haystack' dir-*; test $? = 1";
    bench.figure("`grep -r` in them, cold", 1, "files/s", |dir| {
        drop_caches();
        through(dir, grep)
    });
    for side in &bench.sides {
        // Fill git's index, but do not store the files as git objects. `git status` needs no objects, and
        // storing them would take longer than all measurements together.
        through(side, "git init -q && git update-index --add --info-only dir-*/*");
    }
    for (what, command) in
        [("grep -r", grep), ("du", "du -s dir-*"), ("git status", "git status --no-renames")]
    {
        bench.figure(&format!("`{what}`, second run"), 1, "files/s", |dir| {
            through(dir, command);
            through(dir, command)
        });
    }
    let file = |dir: &Path, index: usize| dir.join(&name).join(source_name(index % WARM));
    for workers in WORKERS {
        let warm = |call: &(dyn Fn(usize) + Sync)| {
            (0..WARM).for_each(call);
            rate(workers, plan.time, |worker, number| {
                call(worker * 61 + usize::try_from(number).unwrap());
                true
            })
        };
        bench.figure("stat, warm", workers, "1/s", |dir| {
            warm(&|index| assert!(fs::metadata(file(dir, index)).unwrap().is_file()))
        });
        bench.figure("open + read + close, warm", workers, "1/s", |dir| {
            warm(&|index| assert!(File::open(file(dir, index)).unwrap().read(&mut [0; 16_384]).unwrap() > 0))
        });
    }
    bench.figure("`rm -rf` of them, cold", 1, "files/s", |dir| {
        drop_caches();
        through(dir, "rm -rf dir-*")
    });
}

/// Measures whole programs: `cargo build`, and `dbench`, which imitates the load of a file server.
fn programs(bench: &Bench, plan: &Plan, root: &str) {
    bench.figure("`cargo build` of a small crate", 1, "1/min", |dir| {
        let dir = dir.join(root).join("small-crate");
        fs::create_dir_all(dir.join("src")).unwrap();
        let manifest = "[package]\nname = \"small\"\nedition = \"2024\"\n[workspace]\n";
        fs::write(dir.join("Cargo.toml"), manifest).unwrap();
        // The crate's `main.rs` is a copy of this source file, so it contains the `include_str!` below too.
        // To compile, the copy therefore needs a `mount.rs` beside it; an empty one is enough.
        fs::write(dir.join("src/main.rs"), include_str!("mount.rs")).unwrap();
        fs::write(dir.join("src/mount.rs"), "").unwrap();
        let mut cargo = Command::new("cargo");
        cargo.args(["build", "--quiet", "--offline", "--target-dir"]).current_dir(&dir);
        // The first build is not timed: it only loads the compiler into memory.
        run(Command::new("cargo").args(cargo.get_args()).arg(bench.scratch.join("target")).current_dir(&dir));
        let began = Instant::now();
        run(cargo.arg("target"));
        per_second(60, began)
    });
    bench.figure("dbench", 4, "MB/s", |dir| {
        let seconds = (plan.time.as_secs() * 3).max(5).to_string();
        let ran =
            Command::new("dbench").args(["-t", &seconds, "4", "-D"]).arg(dir.join(root)).output().unwrap();
        let said = String::from_utf8_lossy(&ran.stdout);
        let figure =
            said.split_once("Throughput ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        figure.unwrap_or_else(|| panic!("dbench gives no figure: {ran:?}"))
    });
}

fn source_name(index: usize) -> String {
    format!("dir-{}/file-{index}.rs", index / TREE_WIDTH)
}

/// Makes an archive of text files that resemble source files: most are small.
fn archive(scratch: &Path) -> PathBuf {
    let source = scratch.join("source");
    for index in 0..TREE {
        let path = source.join(source_name(index));
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let len = 200 + usize::try_from(mix(index as u64) % 12_000).unwrap();
        let text: Vec<u8> = noise(len, index as u64).iter().map(|b| b'a' + b % 26).collect();
        fs::write(path, text).unwrap();
    }
    let archive = scratch.join("tree.tar");
    run(Command::new("tar").arg("-cf").arg(&archive).arg("-C").arg(&source).arg("."));
    archive
}

/// Measures the calls per second of `workers` threads. `call` gets the index of its worker, and the number of
/// calls that this worker has already made. If `call` returns false, its worker has run out of work: that
/// call is not counted, and the measurement ends.
fn rate(workers: usize, time: Duration, call: impl Fn(usize, u64) -> bool + Sync) -> f64 {
    let (stop, total, began) = (AtomicBool::new(false), AtomicU64::new(0), Instant::now());
    let ended = std::thread::scope(|scope| {
        let all: Vec<_> = (0..workers)
            .map(|worker| {
                let (call, stop, total) = (&call, &stop, &total);
                scope.spawn(move || {
                    let mut calls = 0;
                    while began.elapsed() < time && !stop.load(Ordering::Relaxed) {
                        if !call(worker, calls) {
                            // This worker has run out of work. Stop the others too, or the rest of the time
                            // would measure fewer workers.
                            stop.store(true, Ordering::Relaxed);
                            break;
                        }
                        calls += 1;
                    }
                    total.fetch_add(calls, Ordering::Relaxed);
                })
            })
            .collect();
        for worker in all {
            worker.join().expect("a worker panicked");
        }
        began.elapsed()
    });
    total.into_inner() as f64 / ended.as_secs_f64()
}

/// Divides `count` calls among `workers` threads, and returns the calls per second.
fn share(workers: usize, count: usize, call: impl Fn(usize) + Sync) -> f64 {
    let began = Instant::now();
    std::thread::scope(|scope| {
        for worker in 0..workers {
            let call = &call;
            scope.spawn(move || (worker..count).step_by(workers).for_each(call));
        }
    });
    per_second(count, began)
}

fn per_second(count: usize, began: Instant) -> f64 {
    count as f64 / began.elapsed().as_secs_f64()
}

/// Runs `sync`, and then makes the kernel drop its cached names, attributes and pages. The kernel drops them
/// for all filesystems of the machine, local ones too.
fn drop_caches() {
    run(&mut Command::new("sync"));
    fs::write("/proc/sys/vm/drop_caches", "3").expect("dropping caches needs root");
}

fn run(command: &mut Command) {
    let status = command.stdout(Stdio::null()).status().unwrap();
    assert!(status.success(), "{command:?}: {status}");
}

/// Returns `len` bytes that do not compress. The same seed gives the same bytes.
fn noise(len: usize, seed: u64) -> Vec<u8> {
    (0..len.div_ceil(8) as u64).flat_map(|index| mix((seed << 32) + index).to_le_bytes()).take(len).collect()
}

/// Turns a counter into a number that looks random (the algorithm splitmix64).
fn mix(counter: u64) -> u64 {
    let mut z = counter.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    z ^ (z >> 31)
}
