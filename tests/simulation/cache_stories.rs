//! Stories about full caches and slow answers (decision 0076). They count what the servers are asked.

use std::time::Duration;

use pohmelfs_base::types::{InodeId, ROOT_INODE};
use pohmelfs_transport::runtime::{self, simulated};

use super::cluster::META;
use super::delegation_stories::name;
use super::stage::{SHORT, Stage};
use super::walk_stories::{Walk, chmod, fill, find, mount, planted, walk, write};

impl Stage {
    /// The number of requests of a kind that all metadata servers have answered.
    pub fn request_count(&self, kind: &str) -> u64 {
        let of = |server| Some(self.status(server)?.traffic?.total.0.get(kind)?.count());
        (0..META).filter_map(of).sum()
    }
}

/// The servers stand still again and again, for less than an election takes.
#[test]
fn slow_answers_cause_no_more_queries() {
    let (mut stage, tree, _) = planted(1);
    let [calm, slow] = [0, 120].map(|stall_ms| {
        let client = mount(&mut stage);
        let before = stage.request_count("query");
        let (walking,) = stage.run(async move {
            (tokio::spawn(async move {
                find(&client, ROOT_INODE, name("tree")).await;
                walk(&client, tree, Walk::Grep).await;
            }),)
        });
        while !walking.is_finished() {
            for (is_paused, millis) in [(true, stall_ms), (false, 10)] {
                stage.hosts[..META].iter_mut().for_each(|host| host.is_paused = is_paused);
                stage.pass(millis);
            }
        }
        stage.run(walking).unwrap();
        stage.request_count("query") - before
    });
    println!("{calm} queries, and {slow} with slow answers");
    assert!(calm > 0 && slow <= calm * 3 / 2);
}

#[test]
#[ignore = "variant of a_client_reads_a_tree_that_is_larger_than_its_cache"]
fn a_newcomer_caches_beside_a_busy_client_that_has_filled_the_table() {
    simulated::set_tiny_caches(true);
    let mut stage = Stage::new(1, [SHORT; META]);
    let maker = mount(&mut stage);
    // Only the leader's table stays tiny.
    simulated::set_tiny_caches(false);
    let walker = stage.client(0);
    let newcomer = stage.client(0);
    walker.read_from(Some("meta-1")).unwrap();
    stage.run(async move {
        fill(&maker, ROOT_INODE, "d", 1500).await;
        maker.close().await;
        let mut files: Vec<InodeId> = Vec::new();
        for number in (0..1500).step_by(100) {
            files.push(walker.stat(format!("/d/{number}")).await.unwrap().inode);
        }
        for _ in 0..50 {
            for client in [&walker, &newcomer] {
                client.stat("/d/700").await.unwrap();
            }
            runtime::sleep(Duration::from_millis(20)).await;
        }
        assert!(newcomer.record_use().asked < 5, "{:?}", newcomer.record_use());
        assert!(walker.record_use().recalled > 0 && walker.lease_count() > 3, "{:?}", walker.record_use());
        for file in files {
            chmod(&newcomer, file, 0o600).await;
            assert_eq!(walker.getattr(file).await.unwrap().mode, 0o600);
        }
    });
}

#[test]
fn a_client_reads_a_tree_that_is_larger_than_its_cache() {
    let mut stage = Stage::new(1, [SHORT; META]);
    let maker = mount(&mut stage);
    let dir = stage.run(async move {
        let dir = fill(&maker, ROOT_INODE, "d", 60).await;
        maker.close().await;
        dir
    });
    simulated::set_tiny_caches(true);
    let reader = mount(&mut stage);
    stage.run(async move {
        walk(&reader, dir, Walk::Grep).await;
        assert!((1000..=2000).contains(&reader.record_use().len), "{:?}", reader.record_use());
    });
}

#[test]
fn a_full_delegation_keeps_its_busy_directory() {
    simulated::set_tiny_caches(true);
    let mut stage = Stage::new(1, [SHORT; META]);
    let holder = mount(&mut stage);
    let other = stage.client(0);
    stage.run(async move {
        let dir = fill(&holder, ROOT_INODE, "d", 3).await;
        for number in 3..20 {
            runtime::sleep(Duration::from_millis(150)).await;
            assert!(holder.is_delegated(dir), "before file {number}");
            write(&holder, dir, &number.to_string(), b"new").await;
        }
        assert!(holder.write_back_use().delegated < 15, "{:?}", holder.write_back_use());
        assert_eq!(other.read_to_string("/d/0").await.unwrap(), "old");
        assert_eq!(other.getattr(dir).await.unwrap().size, 20);
    });
}
