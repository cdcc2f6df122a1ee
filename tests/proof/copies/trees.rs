//! A random tree changes between rounds. Each round copies it into the cluster and back, over the copies of
//! the round before, and the result must be that of `rsync -aH`.

use pohmelfs_kit::{rounds, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Sides, is_root};

/// Few names, so that each has many kinds in turn.
fn path(dice: &mut StdRng) -> String {
    let names = (0..dice.random_range(1..=3)).map(|_| ["a", "b", "c", "'d e'"][dice.random_range(0..4)]);
    format!("tree/{}", names.collect::<Vec<_>>().join("/"))
}

/// A shell command that changes the tree. It may fail.
fn change(dice: &mut StdRng) -> String {
    let at = path(dice);
    let other = path(dice);
    let number = dice.random_range(1..1_000_000);
    let bytes = format!("yes {number} | head -c {}", [0, 9, 4096, 4097, 70_000][dice.random_range(0..5)]);
    let mode = ["u-w", "u+w", "go=", "g+rw", "o=", "a+rx", "g+s", "+t"][dice.random_range(0..8)];
    match dice.random_range(0..14) {
        0 | 1 => format!("free {at} && {bytes} >{at}"),
        2 => format!("file=$(any {number} -type f) && {bytes} >\"$file\""),
        3 => format!("file=$(any {number} -type f) && truncate -s {number} \"$file\" && {bytes} >>\"$file\""),
        4 => format!("sed -i 1d \"$(any {number} -type f)\""),
        5 | 6 => format!("free {at} && ln \"$(any {number} -type f)\" {at}"),
        7 => format!("free {at} && mkdir {at}"),
        8 => format!("free {at} && ln -s {} {at}", &other["tree/".len()..]),
        9 => format!("free {at} && mkfifo {at}"),
        10 => format!("free {at} && mv {other} {at}"),
        11 => format!("chmod {mode} \"$(any {number} ! -type l)\""),
        12 => format!("chown -h {}:{} \"$(any {number})\"", number % 3, number % 5),
        _ => format!("touch -h -d @{number} \"$(any {number})\""),
    }
}

fn round(dice: &mut StdRng, flags: &str) -> String {
    let changes: String = (0..20).map(|_| format!("{} || true\n", change(dice))).collect();
    format!(
        r#"
        free() {{ mkdir -p "${{1%/*}}" && rm -rf "$1"; }}
        any() {{
            mapfile -t all < <(find tree -mindepth 1 "${{@:2}}" | sort)
            [ ${{#all[@]}} != 0 ] && echo "${{all[$1 % ${{#all[@]}}]}}"
        }}
        mkdir -p tree rsync back
        {changes}
        # Neither program lets a file replace a directory that has entries.
        (cd rsync; find . -type d ! -empty) | while read -r dir; do
            if [ -n "$(find ./tree -path "$dir" ! -type d)" ]; then
                chmod u+w "${{dir%/*}}"; rm -f "$dir"
            fi
        done
        # rsync makes a file writable before it removes it, which would change its other hard links.
        (cd rsync; find . -type f -links +1) | while read -r file; do
            if [ -n "$(find ./tree -path "$file")" ]; then
                chmod u+w "rsync/${{file%/*}}"; rm -f "rsync/$file"
            fi
        done
        rsync -aH --ignore-times tree rsync
        fs put -r {flags} tree /
        fs get -r {flags} /tree back
        is "$(rsync -aHcni rsync/tree back; rsync -aHcni back/tree rsync)" ''
        "#
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of root_gets_the_trees_that_rsync_makes"]
async fn a_user_gets_the_trees_that_rsync_makes() {
    let sides = Sides::start().await;
    let mut dice = StdRng::seed_from_u64(seed());
    (0..rounds(8)).for_each(|_| sides.run_as_user(&round(&mut dice, "--preserve")));
    sides.run("chmod -R u+w .");
    assert_eq!(sides.cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
async fn root_gets_the_trees_that_rsync_makes() {
    if !is_root() {
        return pohmelfs_kit::skip("needs root");
    }
    let sides = Sides::start().await;
    let mut dice = StdRng::seed_from_u64(seed());
    (0..rounds(crate::short_or_full(3, 8))).for_each(|_| sides.run(&round(&mut dice, "--preserve")));
    assert_eq!(sides.cluster.check().await, Vec::<String>::new());
}
