//! A copy is at no moment open to more users than its source, and the command says what it drops.

use std::os::unix::fs::MetadataExt;

use pohmelfs_kit::until;
use rustix::fs::{XattrFlags, setxattr};

use super::{Sides, is_root};

/// An access list by which the owner and user 7 may read, and nobody else.
fn list() -> Vec<u8> {
    let entries = [(1, 6), (2, 4), (4, 0), (16, 4), (32, 0)];
    [2, 0, 0, 0]
        .into_iter()
        .chain(entries.into_iter().flat_map(|(tag, rights)| [tag, 0, rights, 0, 7, 0, 0, 0]))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn owners_and_attributes_are_kept_or_named() {
    if !is_root() {
        return pohmelfs_kit::skip("needs root");
    }
    let sides = Sides::start().await;
    sides.run("mkdir tree; touch tree/{listed,group,program}; chown -R 4321:9 tree; chmod 640 tree/group");
    setxattr(sides.path("tree/listed"), "system.posix_acl_access", &list(), XattrFlags::empty()).unwrap();
    setxattr(sides.path("tree"), "user.tag", &[b'x'; 300], XattrFlags::empty()).unwrap();
    sides.run(
        r#"
        chmod 6755 tree/program
        fs put -r tree /plain 2>said; grep 'not kept: the owner.* 4 files.*attributes of 2.*--preserve' said
        is "$(field mode /plain/listed) $(field mode /plain/program)" '0600 0755'
        is "$(field mode /plain/group) $(field gid /plain/group)" '0640 9'
        fs put -r --preserve tree /; fs get -r --preserve /tree back 2>said; refused grep kept said
        is "$(rsync -aHAXcni tree/ back/)" ''
        fs get -r /tree plain 2>said; grep 'not kept: the owner.* 4 files.*attributes of 2' said
        is "$(echo $(stat -c %a:%g plain/*))" '640:9 600:0 755:0'
        # A public file leaves the target its owner; a secret is not handed to that user.
        echo text >file; fs put file /tree/program; is "$(field uid /tree/program)" 4321
        chmod 600 file; fs put file /tree/program; is "$(field uid /tree/program)" 0
        mkdir -m700 home out; cp -p file home; fs put -r home /; fs get -r /home out; chmod -R a+rX home
        # Only --preserve opens what exists.
        modes() { echo $(field mode /home) $(field mode /home/file) $(stat -c %a out/home out/home/file); }
        for flag in -r '-r --update'; do
            fs put $flag home / 2>said; grep 'not kept: some permissions of 2 files; --preserve' said
        done
        fs put home/file /home; is "$(modes)" '0700 0600 700 600'
        fs put -rp home /; fs get -r /home out; fs get -r --update /home out; is "$(modes)" '0755 0644 700 600'
        # Neither a hard link nor the mask of an access list opens a file.
        ln home/file home/link; fs put -r home /; install -m644 file out/home/file; install -m600 file out/home/link
        fs get -r /home out; is "$(stat -c %a out/home/link)" 600
        fs get /home/file back/listed; is "$(stat -c %a back/listed)" 600
        fs get -rp /home out; is "$(modes)" '0755 0644 755 644'
        "#,
    );
    sides.client.setxattr("/", "system.posix_acl_default", list()).await.unwrap();
    sides.run_as_user(
        r#"
        fs put tree/group /narrow; is "$(field mode /narrow)" 0600
        echo mine >mine; chmod 640 mine; fs put mine /; is "$(field mode /mine)" 0640
        refused fs put mine /tree/program
        "#,
    );
    assert!(sides.client.listxattr("/mine").await.unwrap().is_empty(), "user 7 may read the copy");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_killed_get_has_shown_nothing_and_can_be_repeated() {
    let mut sides = Sides::start().await;
    sides.run("mkdir -p tree/sub back/tree; seq 9999 >tree/sub/f; chmod 700 tree; fs put -r tree /");
    sides.cluster.nodes[1].pause();
    let mut get = sides.shell("exec $PROGRAM fs get -r /tree back").spawn().unwrap();
    let mode = |name| sides.path(name).metadata().map(|dir| dir.mode() & 0o777).map_err(|e| e.to_string());
    let modes = (until("the directory", async || mode("back/tree/sub")).await, mode("back/tree").unwrap());
    get.kill().unwrap();
    get.wait().unwrap();
    sides.cluster.nodes[1].resume();
    assert_eq!(modes, (0o700, 0o700));
    sides.run("fs get -r /tree back; cmp {,back/}tree/sub/f; is $(stat -c %a back/tree/sub) 755");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_closed_directory_is_neither_listed_nor_copied() {
    if !is_root() {
        return pohmelfs_kit::skip("needs root");
    }
    let sides = Sides::start().await;
    sides.run(
        "mkdir -p tree/{a,b,c}; touch tree/{a,b,c}/secret tree/z; chmod 700 tree/a; chmod 733 tree/b
        chmod 744 tree/c; fs put -r tree /; $PROGRAM snapshot create /tree old",
    );
    sides.run_as_user(
        r#"
        for top in /tree /tree@old; do
            for command in "ls -R $top" "tree $top" "du $top" "get -rT --list $top back"; do
                refused fs $command >shown 2>said
                is "$(grep -c '/[abc]: permission denied' said)" 3; refused grep secret shown
            done
        done
        fs tree /tree | grep z; [ -e back/z ]
        mkdir b; touch b/mine; fs put b/mine /tree/b
        "#,
    );
}
