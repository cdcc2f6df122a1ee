//! Status over HTTP: health, readiness, status of server and cluster, lookup, reports, metrics, two pages.
//!
//! `cli` starts one [`HttpServer`] for each metadata or data server. The HTTP server reads that server only
//! through [`StatusSource`]. All requests are read-only. Holds: the number of connections and requests, and
//! their length and time, are bounded; no HTTP request can disturb the main service of the server.
//! Not here: what the figures mean (`wire::status`).

mod answer;
mod api;
mod docs;
mod get;
mod listener;
mod login;
mod metrics;
mod origins;
mod page;

pub use get::get;

use std::io;
use std::sync::Arc;

use crate::net::Key;
use crate::runtime::Tasks;
use crate::wire::status::StatusSource;

/// Where an HTTP server listens, and what it shows.
#[derive(Clone, Debug)]
pub struct HttpOptions {
    /// IP:PORT; port 0 means any free port.
    pub listen: String,
    /// Whether `/files` and `/usage` answer.
    pub lists_files: bool,
    /// The key of the server. With a key, the port also speaks TLS, and the routes that show names of files
    /// need a login token.
    pub key: Option<Key>,
}

/// The HTTP server of one metadata or data server.
#[derive(Debug)]
pub struct HttpServer {
    #[cfg(test)]
    address: std::net::SocketAddr,
    tasks: Tasks,
}

impl HttpServer {
    /// Listens and answers from `source`.
    ///
    /// # Errors
    /// When it cannot listen on that address.
    pub async fn start(options: &HttpOptions, source: Arc<dyn StatusSource>) -> io::Result<Self> {
        let listener = listener::Bounded::bind(&options.listen, options.key.clone()).await?;
        let address = listener.address();
        let router = api::router(source, options.lists_files, options.key.clone())
            .into_make_service_with_connect_info::<listener::Privacy>();
        let tasks = Tasks::new();
        let stopping = tasks.stopping();
        tasks.spawn("http", async move {
            let served = axum::serve(listener, router)
                .with_graceful_shutdown(async move { stopping.stopped().await })
                .await;
            if let Err(error) = served {
                logs::error!(%error, "http server ended");
            }
        });
        logs::info!(address = %address, "http listens");
        Ok(Self {
            #[cfg(test)]
            address,
            tasks,
        })
    }

    /// Waits a bounded time for requests in flight, then closes.
    pub async fn stop(&self) {
        self.tasks.stop().await;
    }
}

#[cfg(test)]
mod tests;
