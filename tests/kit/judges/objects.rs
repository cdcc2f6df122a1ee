//! Two gateways raise one counter by conditional puts, and store and remove keys of their own, while faults
//! strike.
//!
//! The rules: no two puts that succeed start from the same object. An object is always whole, with the note
//! of its own contents. A put or a removal that has returned is seen by the other gateway.

use std::collections::BTreeSet;
use std::time::Duration;

use pohmelfs_base::types::objects::{Expect, Note, ObjectUpdate, Put};
use pohmelfs_base::types::{FsError, InodeId, Name, NodeAddress, Unlink};
use pohmelfs_client::{Client, ClientError};
use pohmelfs_transport::runtime;

use super::workload;
use crate::content_of;

const PAUSE: Duration = Duration::from_millis(150);

/// Works in a new directory `top` for about `span`, and returns the rules that were broken.
pub async fn run(addresses: Vec<NodeAddress>, top: String, span: Duration) -> Vec<String> {
    let until = runtime::now() + span;
    let one = workload::connect("gateway", &addresses).await;
    let two = workload::connect("gateway", &addresses).await;
    let bucket = loop {
        match one.mkdir_all(&top, 0o755).await {
            Ok(attr) => break attr.inode,
            Err(_) => runtime::sleep(PAUSE).await,
        }
    };
    let serve =
        |own, other| Box::pin(Gateway { own, other, bucket, stored: vec![], broken: vec![] }.serve(until));
    let (first, second) = tokio::join!(serve(&one, &two), serve(&two, &one));
    let mut broken = [first.broken, second.broken].concat();
    let mut numbers = BTreeSet::new();
    for number in [first.stored, second.stored].concat() {
        broken.extend((!numbers.insert(number)).then(|| format!("two conditional puts stored {number}")));
    }
    println!("OBJECTS {} conditional puts", numbers.len());
    one.close().await;
    two.close().await;
    broken
}

struct Gateway<'a> {
    own: &'a Client,
    other: &'a Client,
    bucket: InodeId,
    /// The values of the counter that this gateway has stored.
    stored: Vec<u64>,
    broken: Vec<String>,
}

/// The contents of the object that holds `number`: inline for some numbers, in a block for others.
fn contents(number: u64) -> Vec<u8> {
    content_of(&number.to_string(), if number.is_multiple_of(2) { 6_000 } else { 100 })
}

impl Gateway<'_> {
    async fn serve(mut self, until: runtime::Instant) -> Self {
        while runtime::now() < until || self.stored.is_empty() {
            // The outcome of a failed call is unknown, so no rule applies to it.
            drop(Box::pin(self.count()).await);
            drop(Box::pin(self.store_and_remove()).await);
            runtime::sleep(PAUSE).await;
        }
        self
    }

    async fn count(&mut self) -> Result<(), ClientError> {
        let name = Name::new("counter")?;
        let (expect, number) = self.get(self.own, &name).await?.unwrap_or((Expect::Absent, 0));
        if self.stored.last().is_some_and(|last| number < *last) {
            self.broken.push(format!("the counter is back at {number} after {:?}", self.stored.last()));
        }
        self.put(name, expect, number + 1).await?;
        self.stored.push(number + 1);
        Ok(())
    }

    async fn store_and_remove(&mut self) -> Result<(), ClientError> {
        let number = runtime::random_u64();
        let name = Name::new(number.to_string())?;
        self.put(name.clone(), Expect::Any, number).await?;
        if self.get(self.other, &name).await?.map(|found| found.1) != Some(number) {
            self.broken.push(format!("the object {name} is missing after its put"));
        }
        let names = vec![Unlink { parent: self.bucket, name: name.clone(), dir: false }];
        self.own
            .change_object(ObjectUpdate::Remove { names, expect: Expect::Any, unless_last: false })
            .await?;
        if self.get(self.other, &name).await?.is_some() {
            self.broken.push(format!("the object {name} is there after its removal"));
        }
        Ok(())
    }

    async fn put(&self, name: Name, expect: Expect, number: u64) -> Result<(), ClientError> {
        let mut draft = self.own.draft_from(&contents(number)[..], self.bucket).await?;
        let body = draft.body();
        let notes = vec![(Note::Head, number.to_le_bytes().to_vec().into())];
        let put = Put { parent: self.bucket, name, below: Vec::new(), expect, body, umask: 0, notes };
        draft.put(put).await.map(drop)
    }

    /// The number in an object, and the condition that the object is still the same.
    async fn get(&mut self, client: &Client, name: &Name) -> Result<Option<(Expect, u64)>, ClientError> {
        let trail = client.find_object(self.bucket, std::slice::from_ref(name), &[Note::Head], true).await?;
        let Some(attr) = trail.steps.get(1) else { return Ok(None) };
        let Some(head) = trail.notes.first().and_then(|(_, head)| head[..].try_into().ok()) else {
            self.broken.push(format!("the object {name} lacks its note: {trail:?}"));
            return Err(FsError::Invalid.into());
        };
        let number = u64::from_le_bytes(head);
        let mut bytes = Vec::new();
        let survey = client.survey_range(attr, trail.extents.as_deref(), 0..attr.size).await?;
        survey.get(0..attr.size, &mut bytes).await?;
        self.broken.extend((bytes != contents(number)).then(|| format!("the object {name} has other bytes")));
        Ok(Some((Expect::Unchanged(attr.inode, attr.version), number)))
    }
}
