//! A reading client on a host of its own, so that a story (see `lease_stories`) can cut it off from the
//! servers while the other clients go on.

use std::sync::Arc;

use pohmelfs_base::types::{Attr, InodeId};
use pohmelfs_transport::net::simulated::{HostId, Network};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::cluster::{Cluster, meta_addresses};
use super::host::Program;
use super::workload;

/// An inode to ask for, and the channel that receives its attributes.
type Question = (InodeId, oneshot::Sender<Option<Attr>>);

/// Lets programs on other hosts use the reader. Questions and answers do not go through the network.
#[derive(Clone)]
pub struct DistantReader {
    network: Network,
    host: HostId,
    questions: mpsc::UnboundedSender<Question>,
}

impl DistantReader {
    /// Starts the reader. Call this only after the hosts of all metadata servers have been added.
    pub fn start(cluster: &mut Cluster) -> Self {
        let (questions, asked) = mpsc::unbounded_channel::<Question>();
        let asked = Arc::new(Mutex::new(asked));
        let program: Program = Box::new(move |_disk| {
            let asked = asked.clone();
            Box::pin(async move {
                let client = workload::connect("distant", &meta_addresses()).await;
                let mut asked = asked.lock().await;
                while let Some((inode, answer)) = asked.recv().await {
                    drop(answer.send(client.getattr(inode).await.ok()));
                }
            })
        });
        Self { host: cluster.add("distant", program), network: cluster.network.clone(), questions }
    }

    /// The attributes that the reader sees; none if its call fails.
    pub async fn getattr(&self, inode: InodeId) -> Option<Attr> {
        let (answer, answered) = oneshot::channel();
        self.questions.send((inode, answer)).ok()?;
        answered.await.ok()?
    }

    /// Cuts or restores the links from the servers to the reader. A deaf reader can still send.
    pub fn set_deaf(&self, is_deaf: bool) {
        (0..self.host).for_each(|other| self.network.cut(other, self.host, is_deaf));
    }
}
