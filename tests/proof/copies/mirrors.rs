//! A random tree changes between rounds. After `--update --delete` into the cluster and back, rsync finds no
//! difference, the dry run has foretold the changes, and a further pass changes nothing.

use pohmelfs_kit::{rounds, seed};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Sides, is_root};

const FUNCTIONS: &str = r#"
free() { mkdir -p "${1%/*}" && rm -rf "$1"; }
any() { # NUMBER TESTS...: sets $it
    mapfile -d '' all < <(find tree -mindepth 1 "${@:2}" -print0 | sort -z)
    [ ${#all[@]} != 0 ] && it=${all[$1 % ${#all[@]}]}
}
mirror() {
    flags=(-r --preserve --update --delete)
    fs "$@" "${flags[@]}" --dry-run >foretold; fs "$@" "${flags[@]}" --list >made
    diff <(sed 's/^dry run: //' foretold | sort) <(sort made) >&2
    fs "$@" "${flags[@]}" --list >again; cat again >&2; is "$(wc -l <again)" 1
}
# Both ways, because rsync overlooks hard links that only its target has.
same() { is "$(rsync -naHAXci -@-1 --delete "$1/" "$2" 2>&1; rsync -naHAXci "$2/" "$1" 2>&1)" ''; }
mkdir -p tree back
"#;

const ROUND: &str = r#"
[ -e tree/z ] || touch tree/z
mirror put tree /
fs get -r --preserve /tree fresh; same tree fresh; chmod -R u+w fresh; rm -r fresh
mirror get /tree back; same tree back/tree
"#;

/// Few names, so that each has many kinds in turn.
fn path(dice: &mut StdRng) -> String {
    let all = ["a", "b", "'-c *'", r"$'\xff\n'", "$(printf %0255d 0)", ".pohmelfs-put-x"];
    let names = (0..dice.random_range(1..=3)).map(|_| all[dice.random_range(0..all.len())]);
    format!("tree/{}", names.collect::<Vec<_>>().join("/"))
}

/// A shell command that changes the tree. It may fail.
fn change(dice: &mut StdRng) -> String {
    let at = path(dice);
    let number = dice.random_range(1..1_000_000);
    let mut pick = |all: &[&'static str]| all[dice.random_range(0..all.len())];
    let bytes = format!("yes {number} | head -c {}", pick(&["0", "9", "4097", "70000"]));
    let mode = pick(&["u-w", "u+w", "go=", "g+rw", "o=", "a+rx", "g+s", "u+s", "+t"]);
    let list = pick(&["-m u:7:r", "-m g:8:rw", "-m u:7:-", "-dm u:9:rx", "-b", "-k"]);
    let xattr = pick(&["user.a", "user.b", "trusted.a", "security.a"]);
    let node = pick(&["p", "c 240 1", "c 240 2", "b 240 1"]);
    let text = pick(&["x", "y", "nowhere/at/all"]);
    let on =
        |tests: &str, command: &str| format!("any {number} {tests} && {}", command.replace("IT", "\"$it\""));
    match dice.random_range(0..24) {
        0..=3 => format!("free {at} && {bytes} >{at}"),
        4 => on("-type f", &format!("{bytes} >IT")),
        5 => on("-type f", &format!("truncate -s {number} IT")),
        // Neither size nor mtime shows this change.
        6 | 7 => {
            on("-type f -size +0", &format!("touch -r IT time && echo {number} 1<>IT && touch -r time IT"))
        }
        8..=10 => format!("free {at} && {}", on("! -type d", &format!("ln -P IT {at}"))),
        11 => on("! -type d -links +1", "rm -f apart && cp -a IT apart && mv -f apart IT"),
        12 => format!("free {at} && mkdir {at}"),
        13 => format!("free {at} && ln -s {text} {at}"),
        14 => format!("free {at} && mknod {at} {node}"),
        15 => format!("free {at} && {}", on("", &format!("mv IT {at}"))),
        16 => on("", "rm -rf IT"),
        17 => on("! -type l", &format!("chmod {mode} IT")),
        18 => on("", &format!("chown -h {}:{} IT", number % 3, number % 5)),
        19 | 20 => on("! -type l", &format!("setfacl {list} IT")),
        21 => on("", &format!("setfattr -hn {xattr} -v {number} IT")),
        22 => format!("find tree -exec setfattr -hx {xattr} {{}} + 2>/dev/null"),
        _ => on("", &format!("touch -h -d @{number} IT")),
    }
}

async fn mirror(run: fn(&Sides, &str)) {
    let sides = Sides::start().await;
    let mut dice = StdRng::seed_from_u64(seed());
    if !sides.shell("type rsync setfacl setfattr").output().unwrap().status.success() {
        return pohmelfs_kit::skip("needs rsync, acl and attr");
    }
    for _ in 0..rounds(crate::short_or_full(3, 6)) {
        let changes: String = (0..30).map(|_| change(&mut dice) + " || true\n").collect();
        run(&sides, &format!("{FUNCTIONS}{changes}{ROUND}"));
    }
    sides.run("chmod -R u+w .");
    assert_eq!(sides.cluster.check().await, Vec::<String>::new());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "variant of the_mirror_of_root_leaves_nothing_for_rsync"]
async fn the_mirror_of_a_user_leaves_nothing_for_rsync() {
    mirror(Sides::run_as_user).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mirror_of_root_leaves_nothing_for_rsync() {
    if !is_root() {
        return pohmelfs_kit::skip("needs root");
    }
    mirror(Sides::run).await;
}

/// Root meets no missing permission, which a dry run would not foresee.
#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_foretells_changes_and_failures_under_any_exclusions() {
    if !is_root() {
        return pohmelfs_kit::skip("needs root");
    }
    let sides = Sides::start().await;
    let mut dice = StdRng::seed_from_u64(seed());
    for _ in 0..rounds(crate::short_or_full(6, 30)) {
        let changes: String = (0..20).map(|_| change(&mut dice) + " || true\n").collect();
        let all =
            [("-p", 0.5), ("--update", 0.7), ("--delete", 0.7), ("--exclude a", 0.3), ("--exclude b", 0.3)];
        let flags = all.map(|(flag, chance)| if dice.random_bool(chance) { flag } else { "" }).join(" ");
        let kept = path(&mut dice);
        let other = path(&mut dice);
        sides.run(&format!(
            r#"{FUNCTIONS}{changes}
            told() {{
                {{ fs "$@" -r {flags} --exclude kept 2>said && echo 0 || echo $?; }} | sed 's/^dry run: //'
                grep -a stays said || true
            }}
            agree() {{
                before=$(state); told "$@" --dry-run | sort >foretold; is "$(state)" "$before"
                told "$@" --list | sort | diff -a foretold - >&2
                is "$(state | grep -ac kept)" "$(grep -ac kept <<<"$before")"
            }}
            state() {{ fs tree --json /; find back -printf '%p %C@\n'; }}
            touch tree/z; fs mkdir -p /{kept}/kept || true; mkdir -p back/{other}/kept || true
            agree put tree /; agree get /tree back
            "#
        ));
    }
}
