//! The flags that say how a target in another cluster is reached.

use std::path::PathBuf;

use clap::Args;

use super::address::Address;
use super::remote::Transport;
use super::ssh::Ssh;
use crate::cli::connect::RateLimit;
use crate::cli::{Failure, Global};
use crate::client::{Client, ClientError, ClientOptions};

// A doc comment here would become the help text of the commands that have these flags.
#[derive(Clone, Debug, Args)]
pub(in crate::cli::backup) struct RemoteFlags {
    /// The key for a pohmelfs:// target
    #[arg(long, value_name = "FILE")]
    to_key: Option<PathBuf>,
    /// The remote shell command, such as 'ssh -p 2222' [default: ssh]
    #[arg(long, value_name = "COMMAND", hide_short_help = true)]
    ssh: Option<String>,
    /// The command to run on the remote host, such as 'sudo pohmelfs --key FILE' [default: pohmelfs]
    #[arg(long, value_name = "COMMAND", hide_short_help = true)]
    remote_program: Option<String>,
}

impl RemoteFlags {
    pub(in crate::cli::backup) fn check(&self, to: &Address) -> Result<(), Failure> {
        let is_ssh = matches!(to, Address::Ssh(..));
        let is_direct = matches!(to, Address::Cluster(..));
        for (is_wrong, text) in [
            (self.to_key.is_some() && !is_direct, "--to-key needs a target pohmelfs://HOST:PORT/DIR"),
            (self.ssh.is_some() && !is_ssh, "--ssh needs a target HOST:/DIR"),
            (self.remote_program.is_some() && !is_ssh, "--remote-program needs a target HOST:/DIR"),
        ] {
            if is_wrong {
                return Err(Failure::usage(text));
            }
        }
        Ok(())
    }

    pub(in crate::cli::backup) async fn transport(
        &self,
        global: &Global,
        to: &Address,
        rate: RateLimit,
    ) -> Result<Transport, Failure> {
        match to {
            Address::Local(_) => Err(Failure::usage("a local directory is no target in a cluster")),
            Address::Ssh(host, dir) => {
                let ssh = Ssh::new(self.ssh.as_deref(), host, self.remote_program.as_deref(), dir);
                Ok(Transport::Ssh(Box::new(ssh)))
            }
            Address::Cluster(servers, dir) => {
                // POHMELFS_KEY is the key of the source.
                let key =
                    self.to_key.clone().map(|file| Global { key_file: Some(file), ..global.clone() }.key());
                let options = ClientOptions::of_process();
                let client = Client::connect_with_key(servers, options, key.transpose()?.flatten()).await;
                let named = |error: ClientError| {
                    let advice = if error.is_about_key() { "; --to-key names the target's key" } else { "" };
                    Failure::new(format!("cannot reach the target: {error}{advice}"))
                };
                let client = client.map_err(named)?;
                rate.apply(&client);
                Ok(Transport::Direct(client, dir.into()))
            }
        }
    }
}
