//! Work on any filesystem: calls on names, small and large files, trees, and whole programs.
//!
//! Holds: each row is measured on all sides, one right after the other, and a higher figure is better.

use std::fs::{self, File};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::calls::{rate, rate_while, share};
use crate::machine::{MIB, has, new_dir, number_after, output, seconds, shell};
use crate::plan::Plan;
use crate::sides::Side;
use crate::table::Table;

pub const PARTS: [&str; 9] =
    ["metadata", "earlier", "listing", "small", "large", "lines", "tree", "warm", "programs"];
const WORKERS: [usize; 2] = [1, 16];
const PAGE: usize = 4096;
/// No file contains the text, so grep reads every file to its end, and exits with 1.
const GREP: &str = "grep -rq 'needle in a haystack' dir-*; test $? = 1";

#[derive(Clone, Copy, PartialEq)]
enum Rows {
    All,
    /// Those of the suite `everyday`.
    Few,
}

/// One run of one part.
pub struct Run<'a> {
    plan: &'a Plan,
    time: Duration,
    sides: &'a mut [Side],
    /// A new directory on each side.
    dirs: Vec<PathBuf>,
    table: &'a mut Table,
}

impl<'a> Run<'a> {
    /// Small files stay until the suite ends, because ext4 creates files slowly after many were removed.
    pub fn part(part: &str, plan: &'a Plan, time: Duration, sides: &'a mut [Side], table: &'a mut Table) {
        let dirs = sides.iter().map(|side| tempfile::tempdir_in(&side.root).unwrap().keep()).collect();
        let mut run = Self { plan, time, sides, dirs, table };
        match part {
            "metadata" => WORKERS.into_iter().for_each(|workers| run.metadata(workers)),
            "earlier" => WORKERS.into_iter().for_each(|workers| run.earlier(workers)),
            "listing" => run.listing(),
            "small" => WORKERS.into_iter().for_each(|workers| run.small(workers)),
            "large" => run.large(1024, Rows::All),
            "lines" => run.lines(),
            "tree" => run.tree(5_000, Rows::All),
            "warm" => run.warm(),
            "programs" => run.programs(),
            "near" => {
                run.tree(2_000, Rows::Few);
                WORKERS.into_iter().for_each(|workers| run.small(workers));
                run.large(256, Rows::Few);
            }
            "far" => run.tree(1_000, Rows::Few),
            _ => unreachable!("no part {part}"),
        }
    }

    fn row(&mut self, what: &str, measure: &dyn Fn(&Path) -> f64) {
        for (side, dir) in self.sides.iter().zip(&self.dirs) {
            self.plan.sync();
            self.table.add(what, &side.column, measure(dir));
        }
    }

    /// A row for which each side is mounted anew, and the caches of the machine are dropped.
    fn cold(&mut self, what: &str, measure: &dyn Fn(&Path) -> f64) {
        for (side, dir) in self.sides.iter_mut().zip(&self.dirs) {
            side.remount();
            self.plan.drop_caches();
            self.table.add(&format!("cold: {what}"), &side.column, measure(dir));
        }
    }

    /// Gives each worker a directory, because the kernel serializes the changes in one directory. Returns the
    /// function for the path of a worker's file, from a letter and a number.
    fn workplaces(&self, workers: usize) -> impl Fn(&Path, usize, char, usize) -> PathBuf + use<> {
        for dir in &self.dirs {
            (0..workers)
                .for_each(|worker| fs::create_dir_all(dir.join(format!("{workers}/{worker}"))).unwrap());
        }
        move |dir, worker, letter, number| dir.join(format!("{workers}/{worker}/{letter}{number}"))
    }

    fn metadata(&mut self, workers: usize) {
        let time = self.time;
        let at = self.workplaces(workers);
        self.row(&calls("create", workers), &|dir| {
            rate(workers, time, &|worker, n| create(&at(dir, worker, 'f', n)))
        });
        self.row(&calls("rename", workers), &|dir| {
            let name = |worker, n| at(dir, worker, if n == 0 { 'f' } else { 'r' }, n % 2);
            rate(workers, time, &|worker, n| fs::rename(name(worker, n), name(worker, n + 1)).unwrap())
        });
        self.row(&calls("unlink", workers), &|dir| {
            rate_while(workers, time, &|worker, n| match fs::remove_file(at(dir, worker, 'f', n + 1)) {
                Err(e) if e.kind() == ErrorKind::NotFound => false,
                removed => removed.map(|()| true).unwrap(),
            })
        });
        self.row(&calls("mkdir", workers), &|dir| {
            rate(workers, time, &|worker, n| fs::create_dir(at(dir, worker, 'd', n)).unwrap())
        });
    }

    /// One call on each of many files that another mount made.
    fn earlier(&mut self, workers: usize) {
        let count = self.plan.size(4_000, 48);
        let place = self.workplaces(workers);
        let at = |dir: &Path, letter, n| place(dir, n % workers, letter, n);
        let each = |call: &(dyn Fn(usize) + Sync)| share(workers, count, call);
        for dir in &self.dirs {
            each(&|n| create(&at(dir, 'f', n)));
            each(&|n| fs::create_dir(at(dir, 'd', n)).unwrap());
        }
        self.cold(&calls("stat", workers), &|dir| each(&|n| assert!(at(dir, 'f', n).is_file())));
        self.cold(&calls("rename", workers), &|dir| {
            each(&|n| fs::rename(at(dir, 'f', n), at(dir, 'r', n)).unwrap())
        });
        self.cold(&calls("unlink", workers), &|dir| each(&|n| fs::remove_file(at(dir, 'r', n)).unwrap()));
        self.cold(&calls("rmdir", workers), &|dir| each(&|n| fs::remove_dir(at(dir, 'd', n)).unwrap()));
    }

    fn listing(&mut self) {
        let count = self.plan.size(10_000, 100);
        let at = |dir: &Path, n| dir.join(format!("file-{n}"));
        for dir in &self.dirs {
            share(16, count, &|n| create(&at(dir, n)));
        }
        for workers in WORKERS {
            self.cold(&calls("stat in one directory", workers), &|dir| {
                share(workers, count, &|n| assert!(at(dir, n).is_file()))
            });
        }
        self.cold(&format!("`ls -l` of {count}, names/s"), &|dir| count as f64 / timed(dir, "ls -l"));
    }

    fn small(&mut self, workers: usize) {
        let time = self.time;
        let at = self.workplaces(workers);
        let bytes = noise(PAGE);
        self.row(&calls("create + 4 KiB + fsync", workers), &|dir| {
            rate(workers, time, &|worker, n| store(&at(dir, worker, 'f', n), &bytes, 1))
        });
    }

    fn large(&mut self, size: usize, rows: Rows) {
        let time = self.time;
        let size = self.plan.mebibytes(size);
        let bytes = noise(MIB);
        let open = |dir: &Path| File::open(dir.join("large")).unwrap();
        let in_order = |dir: &Path, size: usize| {
            let mut file = open(dir);
            let mut buffer = vec![0; MIB];
            size as f64 / seconds(|| (0..size).for_each(|_| file.read_exact(&mut buffer).unwrap()))
        };
        let page =
            |file: &File, index: usize| file.read_exact_at(&mut [0; PAGE], (index * PAGE) as u64).unwrap();
        let at_random = |file: &File, workers, size: usize| {
            rate(workers, time, &|_, _| page(file, rand::random_range(0..size * MIB / PAGE)))
        };
        self.row(&format!("write of {size} MiB + fsync, MiB/s"), &|dir| {
            size as f64 / seconds(|| store(&dir.join("large"), &bytes, size))
        });
        // A virtual machine gives free memory to its host within seconds. Until then, the memory of the
        // dropped caches is several times cheaper than usual, which favours a reader that fills huge pages.
        let pause = self.plan.time(5_000);
        self.cold("read in order, MiB/s", &|dir| {
            std::thread::sleep(pause);
            in_order(dir, size)
        });
        for workers in WORKERS.into_iter().filter(|workers| *workers == 1 || rows == Rows::All) {
            self.cold(&calls("4 KiB at random", workers), &|dir| at_random(&open(dir), workers, size));
        }
        let few = size.div_ceil(64);
        let many = size.div_ceil(4);
        self.row(&format!("4 KiB at random in {few} MiB, warm, 1/s"), &|dir| {
            // Fill the cache from the last page, because reading in order would start a read-ahead.
            let file = open(dir);
            (0..few * MIB / PAGE).rev().for_each(|index| page(&file, index));
            at_random(&file, 1, few)
        });
        if rows == Rows::All {
            self.row(&format!("{many} MiB once more in order, MiB/s"), &|dir| {
                in_order(dir, many);
                in_order(dir, many)
            });
            self.row(&format!("4 KiB at random in {many} MiB that were just read, 1/s"), &|dir| {
                in_order(dir, many);
                at_random(&open(dir), 1, many)
            });
        }
        // Truncated instead of removed, because MooseFS would keep the bytes in its trash.
        self.dirs.iter().for_each(|dir| fs::write(dir.join("large"), "").unwrap());
    }

    /// Appends to a log, and reads as the shell command `read` does.
    fn lines(&mut self) {
        let time = self.time;
        let text = noise(MIB);
        self.row("append of 100 bytes, 1/s", &|dir| {
            let file = File::options().append(true).create(true).open(dir.join("log")).unwrap();
            rate(1, time, &|_, _| (&file).write_all(&[b'x'; 100]).unwrap())
        });
        self.row("read of one byte, 1/s", &|dir| {
            fs::write(dir.join("text"), &text).unwrap();
            let file = File::open(dir.join("text")).unwrap();
            rate_while(1, time, &|_, _| (&file).read(&mut [0]).unwrap() == 1)
        });
    }

    fn tree(&mut self, count: usize, rows: Rows) {
        let count = archive(self.plan.size(count, 50));
        let through = |script| move |dir: &Path| count as f64 / timed(dir, script);
        for (side, dir) in self.sides.iter().zip(&self.dirs) {
            self.plan.sync();
            let untar = timed(dir, UNTAR);
            let sync = timed(dir, "sync . && sync -f .");
            self.table.add(&format!("untar of {count} files, files/s"), &side.column, count as f64 / untar);
            self.table.add("the same with a sync, files/s", &side.column, count as f64 / (untar + sync));
        }
        self.cold("`ls -lR`, files/s", &through("ls -lR"));
        self.cold("`grep -r`, files/s", &through(GREP));
        if rows == Rows::All {
            self.second_run("grep -r", GREP, count);
            self.cold("`chmod -R`, files/s", &through("chmod -R o+w dir-*"));
            self.cold("`chown -R`, files/s", &through("chown -R 1:1 dir-*"));
            self.cold(
                "reads in shuffled order, files/s",
                &through("find dir-* -type f | shuf | xargs cat >/dev/null"),
            );
            self.cold("untar onto the tree, files/s", &through(UNTAR));
        }
        self.cold("`rm -rf`, files/s", &through("rm -rf dir-*"));
    }

    fn second_run(&mut self, what: &str, script: &str, count: usize) {
        self.row(&format!("`{what}`, second run, files/s"), &|dir| {
            timed(dir, script);
            count as f64 / timed(dir, script)
        });
    }

    fn warm(&mut self) {
        let time = self.time;
        let count = archive(self.plan.size(5_000, 50));
        for dir in &self.dirs {
            // `git status` needs no objects, and storing them would take longer than all measurements.
            timed(dir, &format!("{UNTAR} && git init -q && git update-index --add --info-only dir-*/*"));
        }
        self.second_run("du", "du -s dir-*", count);
        self.second_run("git status", "git status --no-renames", count);
        for workers in WORKERS {
            // The workers go through a fifth of the files again and again, so these stay cached.
            let again = |dir: &Path, call: fn(PathBuf)| {
                let visit = |n| call(dir.join(source_name(n % (count / 5))));
                (0..count / 5).for_each(visit);
                rate(workers, time, &|worker, n| visit(worker * 61 + n))
            };
            self.row(&calls("stat, warm", workers), &|dir| again(dir, |path| assert!(path.is_file())));
            self.row(&calls("open + read + close, warm", workers), &|dir| {
                again(dir, |path| assert!(File::open(path).unwrap().read(&mut [0; 16_384]).unwrap() > 0))
            });
        }
    }

    fn programs(&mut self) {
        let library = self.plan.size(include_str!("../table.rs"), "");
        let build = |dir: &Path| {
            let manifest = "[package]\nname = \"small\"\nedition = \"2024\"\n[workspace]\n";
            fs::create_dir(dir.join("src")).unwrap();
            for (name, text) in
                [("Cargo.toml", manifest), ("src/lib.rs", library), ("src/main.rs", "fn main() {}")]
            {
                fs::write(dir.join(name), text).unwrap();
            }
            60.0 / timed(dir, "cargo build --quiet --offline --target-dir target")
        };
        if has("cargo") {
            // The first build only loads the compiler into memory.
            build(&new_dir());
            self.row("`cargo build` of a small crate, 1/min", &build);
        }
        if has("dbench") {
            // dbench reports 0 for a run of one second.
            let dbench = format!("dbench -t {} -D . 4", (3 * self.time).as_secs().max(3));
            self.row("dbench 4, MB/s", &|dir| {
                let said = output(shell(&dbench).current_dir(dir));
                number_after(&said, "Throughput ").unwrap_or_else(|| panic!("dbench gives no figure: {said}"))
            });
        }
    }
}

fn calls(what: &str, workers: usize) -> String {
    format!("{what}, {workers} at a time, 1/s")
}

/// The seconds that a shell command takes in `dir`.
fn timed(dir: &Path, script: &str) -> f64 {
    seconds(|| output(shell(script).current_dir(dir)))
}

fn create(path: &Path) {
    File::create_new(path).unwrap();
}

/// Writes `bytes` into a new file `count` times, and fsyncs it.
pub fn store(path: &Path, bytes: &[u8], count: usize) {
    let mut file = File::create_new(path).unwrap();
    (0..count).for_each(|_| file.write_all(bytes).unwrap());
    file.sync_all().unwrap();
}

/// Bytes that do not compress.
pub fn noise(len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    rand::fill(&mut bytes[..]);
    bytes
}

pub const UNTAR: &str = r#"tar -xf "$TMPDIR/tree.tar""#;

/// Makes the archive for [`UNTAR`]: text files as long as source files. Returns their number.
pub fn archive(count: usize) -> usize {
    let source = new_dir();
    let mut lengths = StdRng::seed_from_u64(1);
    for path in (0..count).map(|index| source.join(source_name(index))) {
        let text: Vec<u8> = noise(lengths.random_range(200..12_200)).iter().map(|b| b'a' + b % 26).collect();
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }
    timed(&source, r#"tar -cf "$TMPDIR/tree.tar" ."#);
    count
}

fn source_name(index: usize) -> String {
    format!("dir-{}/file-{index}.rs", index / 100)
}
