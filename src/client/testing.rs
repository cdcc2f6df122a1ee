//! The cluster of `pohmelfs_meta::testing`, with clients of this build of the crate.
//!
//! The metadata server links the crate as users get it, so the `Client` that it knows is another type than
//! the one under test.

use std::ops::Deref;
use std::time::Duration;

pub(crate) use pohmelfs_meta::testing::{Fault, World};

use crate::types::Level;
use crate::{Client, ClientOptions, Spread};

/// See [`pohmelfs_meta::testing::Fake`], also for the methods.
pub(crate) struct Fake(pohmelfs_meta::testing::Fake);

impl Deref for Fake {
    type Target = pohmelfs_meta::testing::Fake;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl Fake {
    pub(crate) async fn start(meta_count: u64, data_count: u64) -> Self {
        Self(pohmelfs_meta::testing::Fake::start(meta_count, data_count).await)
    }

    pub(crate) async fn at_level(level: Level, meta_count: u64, data_count: u64) -> Self {
        Self(pohmelfs_meta::testing::Fake::at_level(level, meta_count, data_count).await)
    }

    pub(crate) async fn connect(&self, options: ClientOptions) -> Client {
        Client::connect(&self.addresses(), options).await.unwrap()
    }

    pub(crate) async fn client_within(&self, call_timeout: Duration) -> Client {
        self.connect(ClientOptions { call_timeout, ..ClientOptions::default() }).await
    }

    pub(crate) async fn client(&self) -> Client {
        let call_timeout = Duration::from_secs(10);
        self.connect(ClientOptions { spread: Spread::Even, call_timeout, ..ClientOptions::default() }).await
    }
}
