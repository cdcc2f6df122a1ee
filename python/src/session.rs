//! A client with the threads that run it, and the way in which Python waits for a call.
//!
//! Holds: other Python threads run while a call waits; Ctrl-C ends the wait; a forked child never touches
//! the session or the threads of its parent.

use std::path::PathBuf;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use pohmelfs::{Client, ClientError, ClientOptions, Key};
use pyo3::exceptions::{PyOSError, PyRuntimeError, PyValueError};
use pyo3::prelude::*;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

/// How often a waiting call lets Python handle signals.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of threads of a session. It is small, because a pool of worker processes has one
/// session in each process.
const THREADS_MAX: usize = 4;

/// A value that only the process that made it may use or drop. A forked child has a copy of the value, but
/// not the threads that serve it, and it shares the sockets with its parent.
pub struct OfProcess<T> {
    value: Option<T>,
    pid: u32,
}

impl<T> OfProcess<T> {
    pub fn new(value: T) -> Self {
        Self { value: Some(value), pid: std::process::id() }
    }

    pub fn get(&self) -> PyResult<&T> {
        let value = if self.pid == std::process::id() { self.value.as_ref() } else { None };
        value.ok_or_else(|| PyOSError::new_err("the parent process opened this file: open it again"))
    }
}

impl<T> Drop for OfProcess<T> {
    fn drop(&mut self) {
        if self.pid != std::process::id() {
            std::mem::forget(self.value.take());
        }
    }
}

/// A connection and its open files share one session. The session ends when the last of them is dropped.
pub struct Session {
    pub client: Client,
    runtime: Runtime,
}

impl Session {
    pub fn connect(py: Python<'_>, cluster: &str, timeout: Duration, key: Option<PathBuf>) -> PyResult<Self> {
        let servers =
            pohmelfs::NodeAddress::parse_list(cluster).map_err(|e| PyValueError::new_err(e.to_string()))?;
        let key = key.map_or_else(Key::from_env, |file| Key::load(file).map(Some));
        let key = key.map_err(|e| PyValueError::new_err(e.to_string()))?;
        let mut options = ClientOptions::of_process();
        options.call_timeout = timeout;
        options.connect_timeout = options.connect_timeout.min(timeout);
        let threads = pohmelfs_transport::runtime::processor_count().min(THREADS_MAX);
        let runtime = Builder::new_multi_thread().worker_threads(threads).enable_all().build()?;
        let client =
            wait(py, &runtime, async move { Client::connect_with_key(&servers, options, key).await })?;
        Ok(Self { client: client.with_umask(pohmelfs_transport::runtime::umask()), runtime })
    }

    pub fn spawn(&self, call: impl Call<()>) -> JoinHandle<Result<(), ClientError>> {
        self.runtime.spawn(call)
    }

    pub fn wait<T: Send + 'static>(&self, py: Python<'_>, call: impl Call<T>) -> PyResult<T> {
        wait(py, &self.runtime, call)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.runtime.block_on(self.client.clone().close());
    }
}

/// A call of the client that can move to another thread.
pub trait Call<T>: Future<Output = Result<T, ClientError>> + Send + 'static {}

impl<T, F: Future<Output = Result<T, ClientError>> + Send + 'static> Call<T> for F {}

/// Runs a call in the threads of `runtime`, and waits for its result. The call must not run in the calling
/// thread: a fork copies that thread's random generator, so every child would draw the same ids.
fn wait<T: Send + 'static>(py: Python<'_>, runtime: &Runtime, call: impl Call<T>) -> PyResult<T> {
    let (sender, mut receiver) = mpsc::channel();
    // Ignore a failed send: after an interrupt, nobody waits for the result.
    let task = runtime.spawn(async move { drop(sender.send(call.await)) });
    loop {
        let receiver = &mut receiver;
        match py.detach(move || receiver.recv_timeout(SIGNAL_INTERVAL)) {
            // Python chooses the subclass of `OSError` by the errno.
            Ok(result) => return result.map_err(|e| PyOSError::new_err((e.errno(), e.to_string()))),
            Err(RecvTimeoutError::Timeout) => py.check_signals().inspect_err(|_| task.abort())?,
            Err(RecvTimeoutError::Disconnected) => {
                return Err(PyRuntimeError::new_err(
                    "the client panicked: this is a defect; please report it",
                ));
            }
        }
    }
}
