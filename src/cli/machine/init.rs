//! `pohmelfs init`: writes the files of a new cluster, or sets this machine up as one of its hosts.
//! `join` adds a machine to a cluster that runs.
//!
//! Holds: the same command can be run again; a cluster gets keys unless the command asks for none.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;

use super::join::{Join, JoinArgs};
use super::place::Wish;
use super::{disks, files, systemd};
use crate::cli::keys::folder::{ADMIN, FOLDER, KeyFolder};
use crate::cli::{Failure, Global, text};
use crate::config::draft::Draft;
use crate::config::sites::SiteFlags;
use crate::config::{Founding, Host, MACHINE_FILE, Machine, Plan, STATE_DIRECTORY};
use crate::net;
use crate::types::NodeAddress;
use crate::types::sites::SitePlan;

/// The age at which a new cluster packs small files. Temporary files are gone by then.
const PACK_AFTER: std::time::Duration = std::time::Duration::from_mins(10);

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs init --hosts host1,host2,host3           writes all files here
  pohmelfs init --hosts host1,host2,host3 --start --key host1.key
  pohmelfs init --hosts 10.0.0.1,10.0.0.2,10.0.0.3 --data-dirs /disk1,/disk2
  pohmelfs init --join host1 --start --key host4.key       adds this machine
  pohmelfs init --join host1 --start --key host5.key --replace host2
  pohmelfs init --join host1 --start --fast-dirs /nvme     on a member too
  pohmelfs init --site a=h1,h2 --site b=h3,h4 --tie-breaker h5    two rooms
  pohmelfs init --join h1 --start --key h6.key --site a

Give --start on each host, as root, with its key from `pohmelfs keys init`.
Each host gets a data server, and the first three a metadata server too.
With sites, up to two hosts of each site vote, and so does the tie-breaker.
A host uses the ports 7000, 7010, 7020 and 7050, and for fast disks
7030 and 7060; HOST:PORT moves all of them.")]
pub(in crate::cli) struct InitArgs {
    /// Names or IP addresses of the machines, separated by commas, in the same order on each machine
    #[arg(long, required_unless_present_any = ["join", "site"], conflicts_with_all = ["join", "meta", "meta_only", "replace", "domain"], num_args = 1..)]
    hosts: Vec<String>,
    /// One of two sites and its machines; give it twice. With --join: only the name of this machine's site
    #[arg(long, value_name = "NAME=HOSTS", conflicts_with = "hosts")]
    site: Vec<String>,
    /// The machine outside both sites. It votes, and stores all names, small files and S3 secrets, but no
    /// blocks. With --join: this machine, without HOST
    #[arg(long, value_name = "HOST", conflicts_with = "hosts")]
    tie_breaker: Option<Option<String>>,
    /// The site that goes on if only the link between the sites breaks
    #[arg(long, value_name = "SITE", conflicts_with_all = ["hosts", "join"])]
    prefer: Option<String>,
    #[command(flatten)]
    joining: JoinArgs,
    /// Write only the file of this machine, to /etc/pohmelfs, and start its service, now and at every boot
    #[arg(long)]
    start: bool,
    /// With --start or --join: this machine [default: the local one of the hosts, or the name of the key]
    #[arg(long, value_name = "HOST")]
    this: Option<Host>,
    /// Use no keys: anyone who can connect has full access
    #[arg(long)]
    no_keys: bool,
    /// The output directory
    #[arg(long, value_name = "DIR", default_value = ".", conflicts_with = "start")]
    out: PathBuf,
    /// Where each machine stores metadata
    #[arg(long, value_name = "DIR", default_value = STATE_DIRECTORY)]
    meta_dir: PathBuf,
    /// Where each machine stores blocks: a directory for each disk, separated by commas
    /// [default: /var/lib/pohmelfs]
    #[arg(long, value_name = "DIRS", value_delimiter = ',')]
    data_dirs: Vec<PathBuf>,
    /// The same for the fast disks of each machine, which get a data server of their own
    #[arg(long, value_name = "DIRS", value_delimiter = ',')]
    fast_dirs: Vec<PathBuf>,
    /// Accept directories for blocks on the root filesystem
    #[arg(long)]
    shared: bool,
    /// Keep removed files for this time, such as 1d
    #[arg(long, value_name = "TIME", value_parser = text::period, conflicts_with = "join")]
    trash: Option<std::time::Duration>,
}

impl InitArgs {
    /// The machines of a new cluster. With sites, `plan` gets its hosts here.
    fn machines(&self, plan: &mut Plan) -> Result<(Vec<Machine>, Founding), Failure> {
        if self.site.is_empty() {
            return Ok((plan.machines().map_err(Failure::usage)?, self.founding(None)));
        }
        if self.joining.has_flags() {
            return Err(Failure::usage("--meta, --meta-only, --replace and --domain need --join"));
        }
        let tie_breaker = self.tie_breaker.as_ref().and_then(|host| host.as_deref());
        let flags =
            SiteFlags::parse(&self.site, tie_breaker, self.prefer.as_deref()).map_err(Failure::usage)?;
        plan.hosts = flags.hosts().map_err(Failure::usage)?;
        let (machines, sites) = flags.machines(plan).map_err(Failure::usage)?;
        Ok((machines, self.founding(Some(sites))))
    }

    fn founding(&self, sites: Option<SitePlan>) -> Founding {
        Founding { sites, trash: self.trash, pack_after: Some(PACK_AFTER), node_step: None }
    }

    fn names_only_fast_disks(&self) -> bool {
        self.data_dirs.is_empty() && !self.fast_dirs.is_empty() && !self.shared
    }

    fn draft(&self, file: &Path, machine: &Machine, founding: &Founding) -> Result<Draft, Failure> {
        let mut draft = files::draft(file, machine, founding)?;
        // The tie-breaker gets the same flags as the other hosts, but has no disks for blocks.
        if machine.data.is_some() {
            draft.add_fast(&self.fast_dirs, |fast| fast.node, disks::directory_on).map_err(Failure::usage)?;
        }
        Ok(draft)
    }
}

pub(in crate::cli) async fn run(global: &Global, args: &InitArgs) -> Result<ExitCode, Failure> {
    let plan = Plan {
        hosts: Host::parse_lists(&args.hosts).map_err(Failure::usage)?,
        meta_directory: args.meta_dir.clone(),
        data_directories: if args.data_dirs.is_empty() {
            vec![STATE_DIRECTORY.into()]
        } else {
            args.data_dirs.clone()
        },
    };
    if let Some(disk) = args.fast_dirs.iter().find(|disk| plan.data_directories.contains(disk)) {
        return Err(Failure::usage(format!(
            "{} is in --fast-dirs and in --data-dirs: choose one",
            disk.display()
        )));
    }
    if !args.joining.join.is_empty() {
        let out = (!args.start).then_some(&*args.out);
        let this = args.this.as_ref();
        let join = Join {
            args: &args.joining,
            plan,
            wish: Wish::of(&args.site, args.tie_breaker.as_ref())?,
            data_disks: &args.data_dirs,
            fast_disks: &args.fast_dirs,
            may_share: args.shared,
            this,
            out,
            no_keys: args.no_keys,
        };
        return Box::pin(join.run(global)).await;
    }
    found(global, args, plan).await
}

/// Writes the files of a new cluster, or starts this machine as one of its hosts.
async fn found(global: &Global, args: &InitArgs, mut plan: Plan) -> Result<ExitCode, Failure> {
    if args.this.is_some() && !args.start {
        return Err(Failure::usage("--this needs --start or --join"));
    }
    let (mut machines, founding) = args.machines(&mut plan)?;
    for machine in &mut machines {
        machine.data = machine.data.take().map(|data| disks::placed(data, &plan.data_directories));
    }
    if global.key_file.is_some() && (args.no_keys || !args.start) {
        return Err(Failure::usage("--key needs --start, and cannot be combined with --no-keys"));
    }
    let mut report = if args.start {
        systemd::check()?;
        let own = &machines[own_index(&plan.hosts, args.this.as_ref()).await?];
        let key = (!args.no_keys).then(|| systemd::read_key(global.key_file.as_deref())).transpose()?;
        let own = own.clone().with_key(Path::new(if key.is_some() { systemd::KEY_FILE } else { "" }));
        if let Some(data) = own.data.as_ref()
            && args.names_only_fast_disks()
        {
            disks::require_default_chosen(data, None, disks::ONLY_FAST)?;
        }
        if !args.shared && own.data.is_some() {
            args.data_dirs.iter().chain(&args.fast_dirs).try_for_each(|disk| disks::require_mounted(disk))?;
        }
        let states =
            systemd::start(&args.draft(Path::new(MACHINE_FILE), &own, &founding)?, key, true).await?;
        format!(
            "Wrote {MACHINE_FILE} and started the service pohmelfs.\n{states}\nOnce that is done on every host, as root:\n  pohmelfs status\n  pohmelfs mount /mnt\n"
        )
    } else {
        write_all(&plan.hosts, &machines, &founding, args)?
    };
    report.extend(
        machines[0].meta.iter().map(|meta| format!("The page is at http://{}/\n", meta.http_address())),
    );
    if machines.len() < 3 {
        report += "With fewer than three hosts, the cluster is down if the first host is down.\n";
    }
    text::end(text::print(&report), ExitCode::SUCCESS)
}

/// Writes the files of each host, and says what to do with them.
fn write_all(
    hosts: &[Host],
    machines: &[Machine],
    founding: &Founding,
    args: &InitArgs,
) -> Result<String, Failure> {
    let name = |host: &Host, ending: &str| PathBuf::from(format!("{}.{ending}", host.label()));
    let mut planned = Vec::new();
    for (host, machine) in hosts.iter().zip(machines) {
        let key = if args.no_keys { PathBuf::new() } else { name(host, "key") };
        let path = args.out.join(name(host, "toml"));
        let machine = machine.clone().with_key(&key);
        planned.push(args.draft(&path, &machine, founding)?);
    }
    let mut commands = String::new();
    for draft in &planned {
        files::save(draft)?;
        commands += &format!("  pohmelfs serve --config {}\n", files::quoted(&draft.path));
    }
    let disks =
        args.data_dirs.iter().chain(&args.fast_dirs).filter(|disk| *disk != Path::new(STATE_DIRECTORY));
    commands
        .extend(disks.map(|disk| format!("Each host needs the directory {} first.\n", files::quoted(disk))));
    if args.names_only_fast_disks() {
        commands +=
            &format!("Without --data-dirs, the blocks of the standard tier go to {STATE_DIRECTORY}.\n");
    }
    commands +=
        &format!("\nThen, on any machine:\n  pohmelfs mount --cluster {}", machines[0].cluster().join(","));
    if args.no_keys {
        return Ok(format!("Wrote a file for each host. Run each one on its host:\n{commands} /mnt\n"));
    }
    let folder = args.out.join(FOLDER);
    for (host, file) in hosts.iter().zip(KeyFolder::init(&folder, hosts)?) {
        // Make `HOST.key` a symlink instead of a copy, so that it still leads to the current key after a
        // renewal.
        let link = args.out.join(name(host, "key"));
        let target = Path::new(FOLDER).join(file.file_name().unwrap_or_default());
        if !link.read_link().is_ok_and(|there| there == target) {
            std::os::unix::fs::symlink(target, &link).map_err(files::cannot("make the link", &link))?;
        }
    }
    Ok(format!(
        "Wrote HOST.toml and HOST.key for each host. Copy both files to their host, and run there:\n\
         {commands} --key {} /mnt\n\
         Keep {} secret, and keep a backup: `pohmelfs keys` needs it.\n",
        files::quoted(&KeyFolder::file(&folder, ADMIN)),
        files::quoted(&folder)
    ))
}

/// The index of this machine in `hosts`.
async fn own_index(hosts: &[Host], this: Option<&Host>) -> Result<usize, Failure> {
    if let Some(this) = this {
        let index = hosts.iter().position(|host| host == this);
        return index
            .ok_or_else(|| Failure::usage("--this must be one of the hosts, written in the same way"));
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
            "{} of the hosts have an address of this machine: name this machine with --this HOST",
            if own.is_empty() { "none" } else { "several" }
        ))),
    }
}
