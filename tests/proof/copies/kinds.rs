//! Every kind of source onto every kind of target does what cp(1) does, or is refused without a change.

use super::Sides;

#[tokio::test(flavor = "multi_thread")]
async fn each_kind_onto_each_kind_is_copied_as_by_cp_or_refused() {
    Sides::start().await.run_as_user(
        r#"
        make() { # KIND DIRECTORY TEXT
            mkdir -p "$2"; echo "$3 beside" >"$2/$3"
            case $1 in
                file) echo "$3" >"$2/x" ;;
                dir) mkdir "$2/x"; echo "$3" >"$2/x/$3" ;;
                link) ln -s "$3" "$2/x" ;;
                dangling) ln -s "no-$3" "$2/x" ;;
                pipe) mkfifo "$2/x" ;;
            esac
        }
        picture() { (cd "$1"; find . -printf '%p %y %l\n' -type f -exec grep -H . {} + | sort); }
        kinds='file dir link dangling pipe'
        for source in $kinds; do
            make $source sources/$source new
            for target in none $kinds; do make $target before/$source-$target old; done
        done
        cp -a before cp; cp -a before get
        fs put -r sources /; fs put -r before /put
        refused fs put sources/file/x /put/file-pipe
        # A file that is written into a local pipe needs a reader.
        pairs=$(ls before | grep -v file-pipe)
        for pair in $pairs; do
            source=sources/${pair%-*}/x
            cp -r $source cp/$pair && check= || check=refused
            $check fs put -r $source /put/$pair
            $check fs get -r /$source get/$pair
        done
        fs get -r /put put
        diff <(picture cp) <(picture put) >&2
        diff <(picture cp) <(picture get) >&2
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pipes_and_symlinks_on_the_command_line_stand_for_their_bytes() {
    Sides::start().await.run_as_user(
        r#"
        echo old | fs put - /f
        fs put <(echo one) /f; is "$(fs cat /f)" one
        echo two | fs put -r /dev/stdin /f; is "$(fs cat /f)" two
        mkfifo pipe; timeout 90 sh -c 'echo three >pipe' & fs put pipe /f; is "$(fs cat /f)" three
        echo four >file; ln -s file link; fs put link /f; is "$(fs cat /f)" four
        ln -s nowhere dangling; refused fs put dangling /f
        timeout 90 cat pipe >read & fs get /f pipe; wait; is "$(cat read)" four; [ -p pipe ]
        is "$(fs get /f /dev/stdout)" four
        refused fs put file /none/; refused fs stat /none
        mkdir other; echo other >other/file; fs mkdir /d
        refused fs put missing file other/file /d; is "$(fs cat /d/file)" four
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repeated_copy_changes_no_other_name() {
    Sides::start().await.run_as_user(
        r#"
        mkdir -p tree/full outside back; echo original >tree/a; ln tree/a tree/b; touch tree/full/kept
        ln -s a tree/c; ln -s "$PWD/outside" tree/d
        fs put -r tree /; fs get -r /tree back
        sed -i s/original/edited/ tree/b; rm tree/[cd]; echo c >tree/c; mkdir tree/d; touch tree/d/f
        fs put -r tree /; fs get -r /tree back
        diff -r tree back/tree >&2; rmdir outside
        rm -r tree/full; touch tree/full; refused fs put -r tree /; fs stat /tree/full/kept
        # One file by itself is written as by cp: its other name has the new contents too.
        fs ln /tree/a /twin; fs put tree/b /tree/a; is "$(fs cat /twin)" edited
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_that_cannot_be_examined_hides_no_other() {
    Sides::start().await.run_as_user(
        r#"
        # In a directory that may be read but not searched, each name fails as if it had vanished.
        mkdir -p tree/shut; touch tree/kept tree/shut/{a,b,c}; chmod 600 tree/shut
        refused fs put -r tree / 2>said; chmod 700 tree/shut
        is "$(grep -c 'tree/shut/[abc]: ' said)" 3; fs stat /tree/kept
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn holes_are_kept_both_ways() {
    Sides::start().await.run(
        r#"
        mkdir tree; truncate -s 32M tree/{empty,small,large}; echo end >>tree/small
        for at in 0 9 70; do dd if=/dev/urandom of=tree/large bs=100k seek=$at count=1 conv=notrunc; done
        fs mkdir /tree; head -c 1M /dev/urandom | fs put - /tree/large
        fs put -r tree /; fs get -r /tree back; diff -r tree back
        [ "$(field used /tree/large)" -lt 1000000 ]; [ "$(du -sk back | cut -f1)" -lt 8000 ]
        fs cat /tree/small | cmp - tree/small
        "#,
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_that_may_be_a_mistake_is_refused_with_advice() {
    Sides::start().await.run_as_user(
        r#"
        mkdir tree out; touch tree/f out/mine; ln -s tree link; ln -s unmounted dangling
        for flags in '-rT --update' '-r --delete' '-rn --update --checksum'; do
            for source in link dangling; do refused fs put $flags $source /copy 2>said; grep slash said; done
        done
        refused fs stat /copy; fs put -rT --update --delete link/ /copy; fs stat /copy/f
        refused fs put -r --update link out /; fs put -r --update link tree /
        refused fs get -rT --update /link back 2>said; grep slash said
        fs get -rT --update /link/ back; diff -r tree back
        fs get -r /link plain 2>said; grep 'only the symlink' said; [ -L plain ]
        for top in / /tree/..; do refused fs get -r --delete $top out 2>said; grep 'add -T' said; done
        [ -e out/mine ]; refused fs clone /tree/f /new 2>said; grep FILE@NAME said
        "#,
    );
}
