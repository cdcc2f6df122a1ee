//! A mirror on a disk that ignores case and stores no modes loses no file, and its check comes out clean.

use std::process::Command;

use super::{Sides, is_root};

#[tokio::test(flavor = "multi_thread")]
async fn another_spelling_is_neither_deleted_nor_overwritten() {
    let tools = Command::new("bash")
        .args(["-ec", "type mkfs.exfat mount.exfat-fuse; losetup --find; ls /dev/fuse"])
        .output();
    if !is_root() || !tools.unwrap().status.success() {
        return pohmelfs_kit::skip("needs root, FUSE, a loop device, exfatprogs and exfat-fuse");
    }
    Sides::start().await.run(
        r#"
        mkdir -p usb tree/Dir; truncate -s 16M image; mkfs.exfat image; loop=$(losetup --find --show image)
        trap 'umount usb || true; losetup --detach $loop' EXIT; mount.exfat-fuse $loop usb
        mirror() { fs get -rT --update --delete "$@" /tree usb/tree; }
        for name in a.JPG Ärger Dir/{f,gone}; do echo $name >tree/$name; done; fs put -r tree /; mirror
        is "$(mirror)" '0 copied (0 B), 0 deleted, 6 unchanged, 0 failed'
        fs mv /tree/a.{JPG,jpg}; fs mv /tree/{Ä,ä}rger; fs mv /tree/{D,d}ir; fs rm /tree/dir/gone
        echo longer text | fs put - /tree/a.jpg
        mirror -n | sed 's/^dry run: //' | sort >foretold; mirror --list >made; sort made | diff foretold -
        is "$(echo $(cat usb/tree/{a.jpg,ärger,dir/*}))" 'longer text Ärger Dir/f'
        is "$(mirror -n)" 'dry run: 0 copied (0 B), 0 deleted, 5 unchanged, 0 failed'
        fs mkdir /tree/{sub,SUB}; for name in new NEW dir/F; do echo $name | fs put - /tree/$name; done
        for pass in 1 2; do refused mirror 2>said; is "$(grep -c 'for another name' said)" 3; done
        is "$(cat usb/tree/dir/*)" Dir/f
        "#,
    );
}
