//! A repeated copy costs what has changed, and deletes only what the source is known to lack.

use super::{Sides, is_root};

#[tokio::test(flavor = "multi_thread")]
async fn only_what_differs_is_copied() {
    Sides::start().await.run_as_user(
        r#"
        both() { # SUMMARY FLAGS...
            is "$(fs put -rT --update "${@:2}" tree /copy | tail -n1)" "$1"
            is "$(fs get -rT --update "${@:2}" /copy back | tail -n1)" "$1"
        }
        mkdir -p tree/{x,y}; seq 9999 >tree/long; truncate -s 9M tree/holes; echo 1 >tree/x/f; echo 2 >tree/y/f
        touch -d @5 tree/?/f tree/?; fs put -r tree /copy; fs get -r /copy back
        before=$(fs tree --json /copy)
        both '0 copied (0 B), 0 deleted, 7 unchanged, 0 failed'
        chmod 600 tree/long; touch tree/holes
        fs put -rTn --update --json tree /copy >said; is "$(fs tree --json /copy)" "$before"
        grep -F '{"action":"attributes","path":"/copy/long"}' said; tail -n1 said | grep '"attributes":2,'
        both '0 copied (0 B), 2 with new attributes, 0 deleted, 5 unchanged, 0 failed'
        echo x | dd of=tree/holes bs=1M seek=5 conv=notrunc
        both '1 copied (9.00 MiB), 0 deleted, 6 unchanged, 0 failed'
        # No time of the two files shows that their directories have changed places.
        mv tree/x z; mv tree/y tree/x; mv z tree/y
        both '2 copied (4 B), 1 with new attributes, 0 deleted, 4 unchanged, 0 failed' --checksum
        diff -r tree back
        # A name outside the copy keeps its mode.
        fs ln /copy/long /other; ln back/long other; chmod 644 tree/long
        fs put -rpT --update tree /copy; fs get -rpT --update /copy back
        is "$(field mode /other) $(stat -c %a other) $(stat -c %a back/long)" '0600 600 644'
        echo text | refused fs put --dry-run - /stream; refused fs put -n <(echo text) /stream
        fs put -rn tree /stream; refused fs stat /stream; fs get -rn /copy none; [ ! -e none ]
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_needs_a_whole_listing_and_stays_inside_the_target() {
    Sides::start().await.run_as_user(
        r#"
        mkdir -p tree/{gone,kind,z/shut} outside empty; touch tree/{gone,kind,z/shut}/f outside/f
        fs put -r tree outside empty /; fs get -r /tree back
        rm -r tree/{gone,kind}; touch tree/{kind,new}; chmod 0 tree/z/shut
        refused fs put -r --delete tree / 2>said; grep 'nothing is deleted' said; chmod 755 tree/z/shut
        fs stat /tree/{gone/f,kind/f,new}; fs put -r tree/z /tree
        refused fs put -r --delete tree missing /; refused fs put -T --delete tree/new /tree
        refused fs put -rT --delete empty /tree 2>said; grep -e --allow-empty-source said
        refused fs get -rT --delete /empty back; fs stat /tree/gone/f; [ -e back/gone/f ]
        fs ln -s /outside /tree/gone/link; ln -s "$PWD/outside" back/gone/link; chmod 555 back/gone
        fs rm -r /tree/z; fs ln -s /outside /tree/z; rm -r back/z; ln -s "$PWD/outside" back/z
        fs mkdir /tree/{.s3-uploads,mine}; mkdir back/lost+found
        refused fs put -r --delete --exclude 'm*' tree /
        fs put -r --delete --exclude mine tree /; fs rm -r /tree/{.s3-uploads,mine}
        fs get -rT --delete /tree back; rmdir back/lost+found; diff -r tree back
        is "$(fs ls /outside) $(ls outside)" 'f f'
        fs get -rT --delete --allow-empty-source /empty back; rmdir back
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_spares_mounts_snapshots_and_the_trash() {
    if !is_root() {
        return pohmelfs_kit::skip("needs root");
    }
    Sides::start().await.run(
        r#"
        mkdir -p tree/gone disk; echo text | tee tree/{f,gone/f} disk/f; fs put -r tree /; fs get -r /tree back
        $PROGRAM trash set / --keep 1d; $PROGRAM snapshot create /tree old; mv tree/gone .
        fs put -rp --update --delete tree /; refused fs stat /tree/gone
        refused unshare -m sh -c 'mount --bind disk back/gone && $PROGRAM fs get -rT --delete /tree back' 2>said
        grep 'another filesystem' said; [ -e disk/f ]
        fs get -rT --update --delete /tree back; [ ! -e back/gone ]
        fs get -rT --update --delete /tree@old back; diff -r gone back/gone
        $PROGRAM trash restore /tree/gone; is "$(fs cat /tree/gone/f)" text
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_renamed_file_keeps_its_old_name_until_the_new_one_is_copied() {
    Sides::start().await.run_as_user(
        r#"
        mkdir tree; seq 9999 >tree/old; fs put -r tree /; fs get -r /tree back
        mv tree/old tree/new; chmod 0 tree/new
        refused fs put -r --update --delete tree /; fs stat /tree/old
        chmod 644 tree/new; fs put -r --update --delete tree /; refused fs stat /tree/old
        (trap '' XFSZ; ulimit -f 1; refused fs get -rT --delete /tree back); [ -e back/old ]
        fs get -rT --delete /tree back; diff -r tree back
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn each_pass_tells_of_owners_that_the_copy_lacks() {
    if !is_root() {
        return pohmelfs_kit::skip("needs root");
    }
    let sides = Sides::start().await;
    sides.run("mkdir tree; echo text >tree/f");
    sides.run_as_user(
        r#"
        for flags in -rp -rp -rpn; do
            fs put $flags --update tree / 2>said; grep 'not kept: the owner or group of 2 files' said
        done
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_spares_a_source_that_a_mount_shows_inside_the_target() {
    if !is_root() || !std::path::Path::new("/dev/fuse").exists() {
        return pohmelfs_kit::skip("needs root and FUSE");
    }
    Sides::start().await.run(
        r#"
        mkdir -p m tree/a/b; echo text >tree/a/b/f; fs put -r tree /
        $PROGRAM mount m; trap '$PROGRAM umount m' EXIT
        before=$(fs tree /tree)
        for inner in tree/a tree/a/b; do
            refused fs put -rT --delete m/$inner /tree; refused fs get -rT --delete /$inner m/tree
        done
        is "$(fs tree /tree)" "$before"
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn leftovers_are_removed_unless_a_copy_holds_them() {
    // e3069283 is the checksum of the name 123456789.
    Sides::start().await.run_as_user(
        r#"
        mkdir tree; touch tree/123456789; fs put -r tree /; fs get -r /tree back
        for end in e306928300000000 0123456789abcdef notes; do
            echo | fs put - /tree/.pohmelfs-put-$end; touch back/.pohmelfs-get-$end
        done
        fs put tree/123456789 /tree; refused fs stat /tree/.pohmelfs-put-e306928300000000
        fs get /tree/123456789 back; [ ! -e back/.pohmelfs-get-e306928300000000 ]
        fs put -r --json tree / | grep '"leftovers":1,'; fs rm /tree/.pohmelfs-put-notes
        flock back/.pohmelfs-get-0123456789abcdef $PROGRAM fs get -rT /tree back
        fs get -rT --json /tree back | grep '"leftovers":1,'; rm back/.pohmelfs-get-notes; diff -r tree back
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_that_loses_a_temporary_name_makes_the_file_again() {
    let sides = Sides::start().await;
    sides.run("mkdir tree; touch tree/{1..100}; fs put -r tree /; echo new | tee tree/*");
    let client = &sides.client;
    let mut taken = 0;
    while taken == 0 {
        let mut put = sides.shell("fs put -rp tree /").spawn().unwrap();
        while taken < 2 && put.try_wait().unwrap().is_none() {
            let entries = client.readdir("/tree", false).await.unwrap().all().await.unwrap();
            if let Some(entry) = entries.iter().find(|entry| entry.name.as_bytes().starts_with(b".")) {
                taken += usize::from(client.unlink(format!("/tree/{}", entry.name)).await.is_ok());
            }
        }
        assert!(put.wait().unwrap().success());
    }
    sides.run("fs get -r /tree back; diff -r tree back");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_list_is_sorted_on_disk_or_else_in_memory() {
    Sides::start().await.run(
        r#"
        mkdir tree; (cd tree; seq -f %0250g 9000 | xargs touch)
        fs put -rn tree / | tail -n1 | grep ' 9000 copied'
        TMPDIR=missing fs put -rn tree / 2>said | tail -n1 | grep ' 9000 copied'; grep 'in memory' said
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_has_a_file_open_keeps_its_old_contents() {
    if !is_root() || !std::path::Path::new("/dev/fuse").exists() {
        return pohmelfs_kit::skip("needs root and FUSE");
    }
    let sides = Sides::start().await;
    sides.run(
        r#"
        mkdir m app; echo old | tee app/{run,lib.so.1,a.jar}; chmod +x app/run; fs put -r app /
        $PROGRAM mount m; trap '$PROGRAM umount m' EXIT
        chown 7:8 m/app/run; setfattr -n user.tag -v kept m/app/a.jar
        spares() { # NAME ARGUMENTS...
            before=$(cat app/$1); echo more >>app/$1
            { fs put "${@:2}"; cmp {m/,}app/$1; is "$(cat)" "$before"; } <m/app/$1
        }
        for name in run lib.so.1 a.jar; do spares $name -r --update app /; done
        spares a.jar --update app/a.jar /app; spares run app/run /app; spares lib.so.1 app/lib.so.1 /app
        is "$(stat -c %u:%g:%a m/app/run) $(getfattr --only-values -n user.tag m/app/a.jar)" '7:8:755 kept'
        ln m/app/a.jar m/link; echo linked >app/a.jar; fs put --update app/a.jar /app; cmp app/a.jar m/link; rm m/link
        chmod a+w m/app/*; cp -a m/app m/team; chmod 777 m/team; chgrp 4321 m/team/run
        "#,
    );
    sides.run_as_user(
        r#"
        echo new >new; fs put --update new /app/a.jar 2>said; grep 'in place' said
        refused fs put --update new /app/run 2>said; grep running said; fs put new /app/run
        fs put --update new /team/a.jar; is "$(field uid /team/a.jar)" 0
        fs put --update new /team/run; is "$(field mode /team/run)" 0777
        is "$(echo $(fs cat /app/{a.jar,run} /team/run))" 'new new new'
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn deleting_spares_reserved_names_and_tells_what_stays_or_ends() {
    if !is_root() || !std::path::Path::new("/dev/fuse").exists() {
        return pohmelfs_kit::skip("needs root and FUSE");
    }
    Sides::start().await.run(
        r#"
        mkdir -p m tree/.s3-uploads; touch tree/f; fs put -r tree /source
        kept=(/tree/{.s3-uploads,.pohmelfs-{receive,receive-in,moving,clone}-0123456789abcdef}/part)
        fs mkdir -p "${kept[@]}" /tree/{gone/deep/cache,limited,.pohmelfs-notes}
        $PROGRAM quota set /tree/limited --bytes 1G
        $PROGRAM snapshot schedule /tree/limited --daily 2
        for flags in -rn -r; do
            refused fs put $flags --delete --exclude cache tree / 2>said
            grep '/tree/gone: .* /tree/gone/deep/cache: --exclude' said
            grep 'limited: .* quota' said; grep 'limited: .* schedule' said
        done
        refused fs stat /tree/.pohmelfs-notes
        $PROGRAM mount m; trap '$PROGRAM umount m' EXIT
        fs get -rT --delete /source m/tree; fs stat "${kept[@]}"
        # Outside a cluster they are names like any other.
        fs get -r /tree back; fs get -rT --delete /source back; diff -r tree back
        "#,
    );
}
