//! Positions in a directory (`readdir(3)`, `telldir(3)`, `seekdir(3)`) and the counts of `statfs(2)` are
//! numbers that 32-bit programs without large-file support can store.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::mem::MaybeUninit;
use std::path::Path;

use pohmelfs_kit::Share;
use pohmelfs_kit::mounts::{blocking, possible};
use rustix::fs::{RawDir, SeekFrom, seek, statvfs};

/// More files than the mount asks for at a time.
const FILES: usize = 2500;

/// Reads the remaining names of a directory, each with the position after it.
fn rest(dir: &File) -> Vec<(String, u64)> {
    let mut buffer = [MaybeUninit::uninit(); 4000];
    let mut entries = RawDir::new(dir, &mut buffer);
    let mut all = Vec::new();
    while let Some(entry) = entries.next() {
        let entry = entry.unwrap();
        all.push((entry.file_name().to_str().unwrap().to_owned(), entry.next_entry_cookie()));
    }
    all
}

fn from(dir: &File, place: u64) -> Vec<String> {
    seek(dir, SeekFrom::Start(place)).unwrap();
    rest(dir).into_iter().map(|(name, _)| name).collect()
}

fn fill(dir: &Path) {
    fs::create_dir(dir).unwrap();
    (0..FILES).for_each(|index| drop(File::create_new(dir.join(format!("file-{index}"))).unwrap()));
}

/// A reader can seek to any position, while names are added and removed.
fn seeks(path: &Path) {
    let dir = File::open(path).unwrap();
    let all = rest(&dir);
    assert_eq!(all.len(), FILES + 2);
    let places: BTreeSet<u64> = all.iter().map(|(_, place)| *place).collect();
    assert_eq!(places.len(), all.len());
    assert!(places.iter().all(|place| (1..=i32::MAX as u64).contains(place)), "{places:?}");
    assert_eq!(from(&dir, 0), all.iter().map(|(name, _)| name.clone()).collect::<Vec<_>>());

    let order: BTreeMap<&str, usize> = all.iter().enumerate().map(|(at, (name, _))| (&**name, at)).collect();
    let mut gone = BTreeSet::new();
    for (round, at) in [2400, 3, 998, 999, 1000, 1001, 17, 2501, 1500].into_iter().enumerate() {
        let removed = all[at - 1].0.clone();
        if removed.starts_with("file-") && gone.insert(removed.clone()) {
            fs::remove_file(path.join(removed)).unwrap();
        }
        File::create_new(path.join(format!("new-{round}"))).unwrap();
        let (name, place) = &all[at];
        let told = from(&dir, *place);
        let expected = all[at + 1..].iter().map(|(name, _)| name).filter(|name| !gone.contains(*name));
        let stayed = told.iter().filter(|name| order.contains_key(&***name));
        assert!(stayed.eq(expected), "after {name}, place {place}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn positions_and_counts_fit_into_32_bit_programs() {
    if !possible() {
        return;
    }
    let share = Share::new().await;
    let mount = share.mount("a", &[]).await;
    let long = share.mount("b", &["-o", "long_cookies"]).await;
    let root = mount.dir.clone();
    let exported = long.path("dir");
    blocking(move || {
        fill(&root.join("dir"));
        // With `long_cookies`, a position stays valid when the directory is opened again. File servers need
        // this, because they open the directory anew for each page of a listing.
        let all = rest(&File::open(&exported).unwrap());
        for (at, (name, place)) in all.iter().enumerate().skip(2).step_by(600) {
            assert!(*place > i32::MAX as u64, "{name} at {place}");
            let there = from(&File::open(&exported).unwrap(), *place);
            assert!(there.iter().eq(all[at + 1..].iter().map(|(name, _)| name)), "after {name}");
        }
        seeks(&root.join("dir"));
        let counts = statvfs(&root).unwrap();
        let counts = [counts.f_blocks, counts.f_bfree, counts.f_bavail, counts.f_files, counts.f_ffree];
        assert!(counts.iter().all(|count| u32::try_from(*count).is_ok()), "{counts:?}");
    })
    .await;
}
