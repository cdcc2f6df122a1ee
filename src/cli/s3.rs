//! `pohmelfs s3`: runs a gateway until a signal ends it.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Parser;

use super::connect::connect_as;
use super::keys::own::forbid_core_files;
use super::signals::Stop;
use super::{Failure, Global, logging, run_to_end, status, text};
use crate::client::ClientOptions;
use crate::config::units;
use crate::runtime::{self, Backoff};
use crate::s3::{Gateway, Options};
use crate::types::Name;

/// The pause between two looks at a cluster that is not in use yet.
const LOOK_GAP: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A gateway has a connection to each metadata server for every two threads, up to this many. With more,
/// fewer requests would share a write.
const CHANNELS_MAX: usize = 16;

#[derive(Clone, Debug, Parser)]
#[command(after_help = "\
Examples:
  pohmelfs s3
  pohmelfs s3 --listen 0.0.0.0:443 --tls-cert chain.pem --tls-key key.pem

Buckets are directories, and objects are files. Any number of gateways may run.
`pohmelfs keys s3 add NAME` makes the credentials for a client.")]
pub(super) struct S3Args {
    /// The address to listen on
    #[arg(long, value_name = "IP:PORT", default_value = "127.0.0.1:9000")]
    listen: SocketAddr,
    /// Also accept hosts of the form BUCKET.DOMAIN
    #[arg(long, default_value = "localhost", value_parser = domain)]
    domain: String,
    /// Serve HTTPS with this certificate chain, a PEM file that is reloaded every hour
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The private key of the certificate
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serve plain HTTP beyond loopback, as behind a load balancer that ends TLS
    #[arg(long, env = "POHMELFS_ALLOW_HTTP", value_name = "BOOL", num_args = 0..=1, require_equals = true)]
    #[arg(
        default_value = "false",
        default_missing_value = "true",
        hide_default_value = true,
        hide_possible_values = true
    )]
    #[arg(action = clap::ArgAction::Set, value_parser = clap::builder::BoolishValueParser::new())]
    allow_http: bool,
    /// Abort multipart uploads that receive no part for this long
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = expiry, hide_short_help = true)]
    upload_expiry: Duration,
    /// Memory limit for transfers [default: 1GiB, at most half of the memory]
    #[arg(long, value_name = "SIZE", value_parser = memory, hide_short_help = true)]
    memory: Option<usize>,
    /// Has no effect: the ACL `private` is always honoured
    #[arg(long = "private-acl", value_name = "WHO", value_parser = ["directory", "owner"])]
    _private_acl: Option<String>,
    /// Let the owners of the buckets in this directory, such as /, open them to anonymous reading
    #[arg(long, value_name = "DIR", value_parser = directory)]
    public_buckets: Option<Box<[Name]>>,
    /// Declare that the disks of all servers are encrypted, such as with LUKS. The gateway then accepts
    /// server-side encryption with AES256. It encrypts nothing itself
    #[arg(long, value_name = "STATE", default_value = "plain", value_parser = ["plain", "encrypted"], ignore_case = true, hide_short_help = true)]
    disks: String,
    /// For tests: the length of a day in the lifecycle rules that are put through this gateway
    #[arg(long, value_name = "TIME", default_value = "1d", value_parser = expiry, hide = true)]
    lifecycle_day: Duration,
    /// The process id of the parent, set by `serve` and `try`. The gateway stops when the parent ends
    #[arg(long, env = "POHMELFS_PARENT", hide = true, value_name = "PID")]
    pub(super) parent: Option<i32>,
}

impl S3Args {
    /// Fails if other machines would get objects without TLS, and nobody has asked for that.
    pub(super) fn require_tls(&self) -> Result<(), Failure> {
        if self.tls_cert.is_some() || self.allow_http || self.listen.ip().to_canonical().is_loopback() {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "the gateway would serve {} without TLS: give --tls-cert and --tls-key, or --allow-http if the network is \
             trusted. In [s3], these are `tls_cert`, `tls_key` and `allow_http = \"true\"`",
            self.listen
        )))
    }
}

fn domain(text: &str) -> Result<String, &'static str> {
    let is_label =
        |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    text.split('.')
        .all(is_label)
        .then(|| text.to_owned())
        .ok_or("give a host name without a port, such as s3.example.com")
}

fn directory(text: &str) -> Result<Box<[Name]>, String> {
    let path =
        text.strip_prefix('/').ok_or("give the directory that holds the buckets, such as / or /www")?;
    let names = path.split('/').filter(|name| !name.is_empty());
    names.map(|name| Name::new(name).map_err(|error| error.to_string())).collect()
}

/// A bare number is refused: whoever means days would lose uploads after seconds.
fn expiry(text: &str) -> Result<Duration, String> {
    let time = super::text::period(text)?;
    if time.as_secs() > 0 { Ok(time) } else { Err("give at least a second, such as 12h or 7d".into()) }
}

fn memory(text: &str) -> Result<usize, &'static str> {
    let len = units::bytes(text).and_then(|len| usize::try_from(len).ok());
    len.filter(|len| *len >= 16 << 20).ok_or("give a size of at least 16MiB")
}

pub(super) fn run(global: &Global, args: &S3Args) -> Result<ExitCode, Failure> {
    logging::start(global, "info").map_err(Failure::usage)?;
    args.require_tls()?;
    logging::raise_file_limit();
    forbid_core_files()?;
    run_to_end(super::runtime(global)?, Box::pin(serve(global, args.clone())))
}

/// Waits until the cluster has a data server or a file. Before that, the session of a gateway would prevent
/// the restore of a dump, and an operator cannot stop a gateway that starts with the metadata server.
async fn await_use(global: &Global) -> Result<(), Failure> {
    let channels = status::channels(&global.servers()?, global.key()?.as_ref());
    let mut gap = LOOK_GAP.min;
    let mut logged = String::new();
    loop {
        let reason = match status::ask(&channels).await {
            Ok(status) if !status.data.is_empty() || status.totals.inode_count > 1 => return Ok(()),
            Ok(_) => "it has no data server yet".to_owned(),
            Err(failure) => failure.message,
        };
        if reason != logged {
            logs::info!(%reason, "s3 waits for the cluster");
            logged = reason;
        }
        runtime::sleep(gap).await;
        gap = LOOK_GAP.after(gap);
    }
}

async fn serve(global: &Global, args: S3Args) -> Result<ExitCode, Failure> {
    if args.parent.is_some() {
        await_use(global).await?;
    }
    let S3Args { listen, domain, tls_cert, tls_key, upload_expiry, memory, .. } = args;
    let memory = memory.unwrap_or_else(|| crate::config::resources::share(1 << 30, 2).max(16 << 20));
    // Fewer blocks in flight than usual, because clients of S3 open several connections for one object.
    let options = ClientOptions {
        memory_max: memory / 4 * 3,
        read_ahead_max: memory / 4,
        blocks_in_flight: 4,
        // One task serves each connection, at both ends.
        channel_count: runtime::Handle::current().metrics().num_workers().div_ceil(2).min(CHANNELS_MAX),
        ..ClientOptions::default()
    };
    let client = connect_as(global, "s3", options).await?;
    client.let_blocks_in_flight_grow();
    let served = async {
        let keys = match client.access_keys().await {
            Err(error) if error.is_about_key() => {
                return Err(Failure::new(format!("a gateway needs an admin's or a server's key: {error}")));
            }
            keys => keys?,
        };
        if keys.is_empty() {
            logs::warn!("nobody can use the gateway yet: `pohmelfs keys s3 add NAME` makes an access key");
        }
        let mut stop = Stop::listen()?;
        let options = Options {
            listen,
            domain,
            tls: tls_cert.zip(tls_key),
            upload_expiry,
            public_buckets: args.public_buckets.map(Vec::from),
            are_disks_encrypted: args.disks.eq_ignore_ascii_case("encrypted"),
            lifecycle_day: args.lifecycle_day,
        };
        let gateway = Gateway::start(&client, options).await.map_err(Failure::new)?;
        logs::info!(url = gateway.url(), "s3 listens");
        text::print(&format!("{}\n", gateway.url()))?;
        stop.asked().await;
        gateway.stop().await;
        Ok(ExitCode::SUCCESS)
    }
    .await;
    client.close().await;
    served
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_http_beyond_loopback_must_be_asked_for() {
        let serves =
            |flags: &str| S3Args::parse_from(format!("s3 {flags}").split_whitespace()).require_tls().is_ok();
        for flags in [
            "",
            "--listen=[::1]:1",
            "--listen=[::]:1 --allow-http",
            "--listen=[::]:1 --tls-cert=c --tls-key=k",
        ] {
            assert!(serves(flags), "{flags}");
        }
        assert!(!serves("--listen=0.0.0.0:1") && !serves("--listen=192.0.2.1:1 --allow-http=false"));
    }
}
