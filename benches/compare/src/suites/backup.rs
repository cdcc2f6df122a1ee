//! Backups, clones, differences and streams of a tree of small files with one large file.

use futures::{StreamExt, stream};
use pohmelfs_client::{Client, OpenOptions};
use pohmelfs_kit::content_of;

use crate::machine::{MIB, output, seconds, wait};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::table::Table;

const PAGE: usize = 4096;
const BACKUP: &str = "backup /tree --to DIR/chain";

pub fn measure(plan: &Plan) -> Vec<Table> {
    let files = usize::try_from(plan.inodes(&[100_000])[0]).unwrap();
    let len = plan.mebibytes(1024) * MIB;
    let changes = files.div_ceil(100);
    let mut table = Table::new(format!(
        "Three metadata and three data servers. {files} files of 100 bytes, and one of {} MiB.\n\
         Between two snapshots, {changes} small files are replaced by 4 KiB, and as many pages are overwritten.",
        len / MIB
    ));
    for _ in 0..plan.runs(1) {
        // An older build has no snapshots.
        let ours = Ours::start(plan, &plan.builds()[0], 3, 3);
        let dir = tempfile::tempdir().unwrap();
        let client = wait(ours.cluster.client());
        wait(write(&client, (0..files).collect(), 100));
        wait(client.write("/tree/large", content_of("large", len))).unwrap();
        let time = |words: &str| seconds(|| ours.order(&words.replace("DIR", dir.path().to_str().unwrap())));
        let mut add = |what, figure| table.add(what, "POHMELFS", figure);
        add("`snapshot create`, ms", 1e3 * time("snapshot create /tree one"));
        if plan.has("nightly") {
            add("first `backup`, s", time(BACKUP));
        }
        wait(write(&client, (0..files).step_by(files / changes).collect(), PAGE));
        let large = wait(client.open("/tree/large", OpenOptions::writing())).unwrap();
        for page in 0..changes {
            wait(large.write_at((page * (len / changes)) as u64, vec![1; PAGE].into())).unwrap();
        }
        wait(large.close()).unwrap();
        ours.order("snapshot create /tree two");
        wait(client.close());
        if plan.has("nightly") {
            add("next `backup`, s", time(BACKUP));
            let chain = dir.path().join("chain").read_dir().unwrap().map(|entry| entry.unwrap().path());
            let mut streams =
                Vec::from_iter(chain.filter(|path| path.extension() == Some("stream".as_ref())));
            streams.sort();
            add("restore, s", seconds(|| output(ours.admin_command("receive /restored").args(streams))));
        }
        if !plan.has("streams") {
            continue;
        }
        add("`fs clone`, files/s", files as f64 / time("fs clone /tree@one /clone"));
        for (what, words) in [
            ("`snapshot diff`, s", "snapshot diff /tree@one two"),
            ("full `send`, s", "send /tree@one --to DIR/full"),
            ("full `receive`, s", "receive /copy DIR/full"),
            ("incremental `send`, s", "send /tree@two --since one --to DIR/step"),
            ("incremental `receive`, s", "receive /copy DIR/step"),
            ("`snapshot rollback`, s", "snapshot rollback /tree@one"),
        ] {
            add(what, time(words));
        }
        let sent = dir.path().join("step").metadata().unwrap().len();
        add("incremental stream, for each changed byte", sent as f64 / (2 * changes * PAGE) as f64);
    }
    vec![table]
}

async fn write(client: &Client, files: Vec<usize>, len: usize) {
    let one = |file: usize| async move {
        let dir = format!("/tree/{}", file / 100);
        client.mkdir_all(&dir, 0o755).await.unwrap();
        client.write(format!("{dir}/{file}"), vec![7; len]).await.unwrap();
    };
    stream::iter(files).for_each_concurrent(64, one).await;
}
