//! Delivers replies and recalls to a cache in the orders that a network seldom produces.

use super::*;
use crate::Client;
use crate::coherence::leases::{Local, Updating};
use crate::namespace::{self, Recorder};
use crate::testing::Fake;
use crate::types::{Cred, Publish, QueryReply};
use crate::wire::message::{Recall, Terms};

/// A file, a client that changes it, and a cache that hears only what a test tells it.
struct Scene {
    fake: Fake,
    client: Client,
    inode: InodeId,
    cache: Arc<RecordCache>,
    index: u64,
}

fn terms(recalls: Vec<Recall>) -> Terms {
    Terms { life: 0, span_ms: 3_600_000, recalls }
}

impl Scene {
    async fn new() -> Self {
        let fake = Fake::start(1, 0).await;
        let client = fake.client().await;
        client.write("/f", vec![b'.'; 4]).await.unwrap();
        let inode = client.stat("/f").await.unwrap().inode;
        let scene = Self { fake, client, inode, cache: Arc::default(), index: 1 };
        scene.deliver(scene.fetch());
        scene
    }

    fn all(&self) -> Query {
        Query::Extents { inode: self.inode, offset: 0, len: 99, limit: 99 }
    }

    fn reply(&self, query: &Query) -> RecordsReply {
        let view = self.fake.world.view();
        let recorder = Recorder::new(&view);
        namespace::query(&recorder, &Cred::root(), query).unwrap().unwrap();
        let records = recorder.finish();
        let as_of = LogIndex(self.index);
        RecordsReply { terms: terms(Vec::new()), records, refused: Vec::new(), as_of, epoch: Epoch(1) }
    }

    fn fetch(&self) -> (Asked, RecordsReply) {
        (self.cache.state.read().asked(), self.reply(&self.all()))
    }

    fn deliver(&self, (asked, brought): (Asked, RecordsReply)) {
        self.cache.take(None, &asked, brought, &Cred::root(), &self.all()).unwrap().unwrap();
    }

    fn recall(&self) {
        let asked = self.cache.state.read().asked();
        self.cache.told(&asked, &terms(vec![Recall { number: 1, inode: self.inode }]));
    }

    async fn commit(&mut self, offset: u64, text: &'static str) -> Update {
        let source = ExtentSource::Inline(text.into());
        let inode = self.inode;
        let extents = vec![Extent { offset, len: text.len() as u64, source }];
        let update = Update::Publish(Publish { inode, extents, grow_to: None, append: false, mtime: None });
        self.client.core.update(&Cred::root(), update.clone()).await.unwrap();
        self.index += 1;
        update
    }

    async fn publish(&mut self, offset: u64, text: &'static str) -> (Updating, RecordsReply) {
        let update = self.commit(offset, text).await;
        let updating = buffered(true, async { self.cache.updating(&update) }).await.unwrap();
        (updating, self.reply(&Query::Here { start: self.inode, names: Vec::new() }))
    }

    fn cached(&self) -> Option<String> {
        let local = self.cache.answer(None, &Cred::root(), &self.all(), false);
        let Local::Answer(Ok(QueryReply::Extents { attr, extents, .. }), _) = local else { return None };
        let mut text = Vec::new();
        for extent in extents {
            let ExtentSource::Inline(bytes) = &extent.source else { panic!("{extent:?}") };
            text.extend_from_slice(bytes);
        }
        assert_eq!(attr.size, text.len() as u64);
        Some(String::from_utf8(text).unwrap())
    }
}

#[tokio::test]
async fn late_replies_undo_no_publish_and_show_no_half_of_one() {
    let mut scene = Scene::new().await;
    let old = scene.fetch();
    let first = scene.publish(1, "a").await;
    let second = scene.publish(3, "bb").await;
    assert_eq!(scene.cached().as_deref(), Some("...."));
    second.0.done(second.1);
    assert_eq!(scene.cached(), None);
    first.0.done(first.1);
    assert_eq!(scene.cached().as_deref(), Some(".a.bb"));
    scene.deliver(old);
    assert_eq!(scene.cached().as_deref(), Some(".a.bb"));
}

#[tokio::test]
async fn the_late_reply_to_a_publish_undoes_no_change_of_another_client() {
    for is_recalled_before in [false, true] {
        let mut scene = Scene::new().await;
        if is_recalled_before {
            scene.recall();
        }
        let (updating, brought) = scene.publish(1, "a").await;
        scene.recall();
        scene.commit(1, "x").await;
        scene.deliver(scene.fetch());
        updating.done(brought);
        assert_eq!(scene.cached(), None);
        scene.deliver(scene.fetch());
        assert_eq!(scene.cached().as_deref(), Some(".x.."));
    }
}
