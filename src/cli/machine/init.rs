//! `pohmelfs init`: writes the files of a new cluster, or sets this machine up as one of its hosts.
//!
//! Holds: the same command can be given again, and on every machine.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use super::{files, systemd};
use crate::cli::{Failure, text};
use crate::config::{Host, MACHINE_FILE, Machine, Plan, STATE_DIRECTORY};
use crate::net;
use crate::types::NodeAddress;

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs init --hosts host1,host2,host3           writes three files here
  pohmelfs init --hosts host1,host2,host3 --start   on each host, as root
  pohmelfs init --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --data-dirs /disk1,/disk2

Each host gets a data server, and the first three a metadata server too.
A host uses the ports 7000, 7010, 7020 and 7050; HOST:PORT moves all four.")]
pub(in crate::cli) struct InitArgs {
    /// Names or IP addresses of the machines, separated by commas, in the same order on each machine
    #[arg(long, required = true, num_args = 1..)]
    hosts: Vec<String>,
    /// Write only the file of this machine, to /etc/pohmelfs, and start its service, now and at every boot
    #[arg(long)]
    start: bool,
    /// With --start: which host this machine is [default: the one that has an address of this machine]
    #[arg(long, value_name = "HOST", requires = "start")]
    this: Option<Host>,
    /// Where the files are written
    #[arg(long, value_name = "DIR", default_value = ".", conflicts_with = "start")]
    out: PathBuf,
    /// Where each machine stores metadata
    #[arg(long, value_name = "DIR", default_value = STATE_DIRECTORY)]
    meta_dir: PathBuf,
    /// Where each machine stores blocks: a directory for each disk, separated by commas
    #[arg(long, value_name = "DIRS", value_delimiter = ',', default_value = STATE_DIRECTORY)]
    data_dirs: Vec<PathBuf>,
}

pub(in crate::cli) async fn run(args: &InitArgs) -> Result<ExitCode, Failure> {
    let names =
        args.hosts.iter().flat_map(|list| list.split([',', ' ', '\n'])).filter(|name| !name.is_empty());
    let host = |name: &str| name.parse().map_err(|why| Failure::usage(format!("--hosts {name}: {why}")));
    let plan = Plan {
        hosts: names.map(host).collect::<Result<_, _>>()?,
        meta_directory: args.meta_dir.clone(),
        data_directories: args.data_dirs.clone(),
    };
    let machines = plan.machines().map_err(Failure::usage)?;
    let mut report = if args.start {
        systemd::check()?;
        let states = systemd::start(&machines[own_index(&plan.hosts, args.this.as_ref()).await?]).await?;
        format!(
            "Wrote {MACHINE_FILE} and started the service pohmelfs.\n{states}\nOnce that is done on every host:\n  pohmelfs status\n  pohmelfs mount /mnt\n"
        )
    } else {
        write_all(&plan.hosts, &machines, &args.out)?
    };
    report.extend(
        machines[0].meta.iter().map(|meta| format!("The page is at http://{}/\n", meta.http_address())),
    );
    if machines.len() < 3 {
        report += "With fewer than three hosts, the cluster is down while the first one is.\n";
    }
    text::end(text::print(&report), ExitCode::SUCCESS)
}

/// Writes a file for each host, and says what to do with them.
fn write_all(hosts: &[Host], machines: &[Machine], dir: &Path) -> Result<String, Failure> {
    let paths: Vec<PathBuf> = hosts.iter().map(|host| dir.join(format!("{}.toml", host.label()))).collect();
    for (path, machine) in paths.iter().zip(machines) {
        files::is_new(path, machine)?;
    }
    let mut report = "Wrote a file for each host. Run each one on its host:\n".to_owned();
    for (path, machine) in paths.iter().zip(machines) {
        files::write(path, machine)?;
        report += &format!("  pohmelfs serve --config {}\n", files::quoted(path));
    }
    Ok(format!(
        "{report}\nThen, on any machine:\n  pohmelfs mount --cluster {} /mnt\n",
        machines[0].cluster().join(",")
    ))
}

/// The place of this machine among the hosts.
async fn own_index(hosts: &[Host], this: Option<&Host>) -> Result<usize, Failure> {
    if let Some(this) = this {
        let index = hosts.iter().position(|host| host == this);
        return index.ok_or_else(|| Failure::usage("--this must be one of --hosts, written in the same way"));
    }
    let mut own = Vec::new();
    for (index, host) in hosts.iter().enumerate() {
        let is_own = net::is_this_machine(&NodeAddress(host.address(0))).await.map_err(|e| {
            Failure::usage(format!(
                "{e}; correct the name, or name this machine with --this HOST to go on anyway"
            ))
        })?;
        own.extend(is_own.then_some(index));
    }
    match own[..] {
        [index] => Ok(index),
        _ => Err(Failure::usage(format!(
            "{} of the hosts have an address of this machine: say which one it is, with --this HOST",
            if own.is_empty() { "none" } else { "several" }
        ))),
    }
}
