//! `pohmelfs keys`.
//!
//! Holds: only `limit`, `revoke` and `s3` need the cluster; no command prints a private key.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use comfy_table::Cell;
use serde_json::json;

use super::folder::{ADMIN, DAYS, FOLDER, KeyEntry, KeyFolder};
use super::limits::{Limits, Rates};
use crate::cli::connect::connect;
use crate::cli::{Failure, Global, text};
use crate::client::{Client, ClientOptions};
use crate::config::Host;
use crate::config::sites::SiteFlags;
use crate::runtime::wall_clock;
use crate::types::limits::LimitedKey;
use crate::types::{KeyInfo, KeyRole, KeySerial, KeyUsers};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs keys init --hosts host1,host2,host3
  pohmelfs keys client laptop --path /photos --read-only
  pohmelfs keys limit laptop --bytes 20M
  pohmelfs keys revoke laptop

Each key is one file, to be copied to its machine. To move a running cluster
over: restart each server with `key_file` and `allow_keyless = true`, give all
clients keys, then restart each server without `allow_keyless`.")]
pub(in crate::cli) struct KeysArgs {
    /// The directory with the authority and its keys [default: pohmelfs-keys, or else the directory of your
    /// key]
    #[arg(long, global = true, env = "POHMELFS_KEYS")]
    dir: Option<PathBuf>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Create a cluster's certificate authority and first keys
    #[command(after_help = "\
Examples:
  pohmelfs keys init --hosts host1,host2,host3
  pohmelfs keys init --site a=h1,h2 --site b=h3,h4 --tie-breaker h5

Run it on one machine only. A second run adds what is missing.")]
    Init {
        /// The machines that run servers, separated by commas
        #[arg(long, num_args = 1..)]
        hosts: Vec<String>,
        /// A site and its machines, as for `pohmelfs init`
        #[arg(long, value_name = "NAME=HOSTS", conflicts_with = "hosts")]
        site: Vec<String>,
        /// The machine outside both sites
        #[arg(long, value_name = "HOST", requires = "site", conflicts_with = "hosts")]
        tie_breaker: Option<String>,
    },
    /// Make the key of a machine that runs servers
    #[command(after_help = "Examples:\n  pohmelfs keys server host4 --alias 10.0.0.4")]
    Server {
        /// The name or the IP address of the machine
        name: Host,
        /// Additional host names under which browsers reach this machine's dashboard
        #[arg(long, value_name = "HOSTS", value_delimiter = ',')]
        alias: Vec<Host>,
        /// Validity of the key, in days
        #[arg(long, default_value_t = DAYS, value_parser = days())]
        days: u16,
    },
    /// Make the key of a client, or of an operator
    #[command(after_help = "\
Examples:
  pohmelfs keys client laptop
  pohmelfs keys client frame --path /photos --read-only --uid 1000
  pohmelfs keys client alice --admin --days 90")]
    Client(ClientArgs),
    /// List the keys, what they allow, and when they expire
    #[command(after_help = "\
Examples:
  pohmelfs keys list --json

The limits are shown only if the cluster is named and answers.")]
    List {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Set or lift the rates of a key; a rate that is not given stays unchanged
    #[command(after_help = "\
Examples:
  pohmelfs keys limit laptop --bytes 20M --requests 500
  pohmelfs keys limit laptop --requests none
  pohmelfs keys limit laptop --lift

All machines and programs with the key share its rates. Work above them waits,
and does not fail. `pohmelfs keys list` shows the limits.")]
    Limit {
        /// The name or the serial of the key
        name: String,
        #[command(flatten)]
        rates: Rates,
    },
    /// Write new files for keys, or change the authority
    #[command(after_help = "\
Examples:
  pohmelfs keys renew laptop
  pohmelfs keys renew --new-authority         then copy all files
  pohmelfs keys renew --drop-old-authority    then copy all files again

Copy each file over the old one. Running programs use it within seconds.")]
    Renew(RenewArgs),
    /// Revoke a key permanently
    #[command(after_help = "Examples:\n  pohmelfs keys revoke laptop --cluster host1:7000")]
    Revoke {
        /// The name or the serial of the key
        name: String,
    },
    /// Make, list, limit and revoke the access keys of S3
    #[command(
        subcommand,
        after_help = "Examples:\n  pohmelfs keys s3 add backup --keep-locks\n  pohmelfs keys s3 list"
    )]
    S3(super::s3::Command),
    /// Print a login token, which is needed to see files in the dashboard and over HTTP
    #[command(after_help = "Examples:\n  pohmelfs keys login --key admin.key")]
    Login {
        /// Validity of the token, in hours
        #[arg(long, default_value_t = 12, value_parser = clap::value_parser!(u16).range(1..))]
        hours: u16,
    },
}

fn days() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..=36_500)
}

#[derive(Clone, Debug, Args)]
struct ClientArgs {
    /// A name for the key
    name: String,
    /// Allow only this directory of the cluster
    #[arg(long, value_name = "DIR")]
    path: Option<String>,
    /// Allow read-only access
    #[arg(long)]
    read_only: bool,
    /// Treat every caller as this user
    #[arg(long)]
    uid: Option<u32>,
    /// With --uid: the group [default: the same number]
    #[arg(long, requires = "uid")]
    gid: Option<u32>,
    /// Map root to the user nobody
    #[arg(long, conflicts_with_all = ["uid", "gid"])]
    squash_root: bool,
    /// Also allow changing members and policies, revoking keys, dumping and restoring
    #[arg(long, conflicts_with_all = ["path", "read_only", "uid", "gid", "squash_root"])]
    admin: bool,
    /// Validity of the key, in days
    #[arg(long, default_value_t = DAYS, value_parser = days())]
    days: u16,
}

#[derive(Clone, Debug, Args)]
struct RenewArgs {
    /// Names or serials [default: all that are not revoked]
    #[arg(conflicts_with_all = ["new_authority", "drop_old_authority"])]
    names: Vec<String>,
    /// Validity of the keys, in days [default: as long as before]
    #[arg(long, value_parser = days())]
    days: Option<u16>,
    /// Step 1: sign with a new authority. The new keys work together with the old ones
    #[arg(long, conflicts_with = "drop_old_authority")]
    new_authority: bool,
    /// Step 2: refuse the old authority. Every machine must already have its new key from step 1
    #[arg(long)]
    drop_old_authority: bool,
}

impl KeysArgs {
    /// The directory to work in. Only `init` is about a new cluster.
    fn dir(&self, global: &Global) -> PathBuf {
        let usual = matches!(self.command, Command::Init { .. }).then_some(Path::new(FOLDER));
        KeyFolder::meant(self.dir.as_deref().or(usual), global)
    }
}

pub(in crate::cli) async fn run(global: &Global, args: &KeysArgs) -> Result<ExitCode, Failure> {
    let dir = &args.dir(global);
    let report = match &args.command {
        Command::Init { hosts, site, .. } if site.is_empty() => {
            init(dir, &Host::parse_lists(hosts).map_err(Failure::usage)?)?
        }
        Command::Init { site, tie_breaker, .. } => {
            let hosts = SiteFlags::parse(site, tie_breaker.as_deref(), None).and_then(|flags| flags.hosts());
            init(dir, &hosts.map_err(Failure::usage)?)?
        }
        Command::Server { name, alias, days } => {
            let file = KeyFolder::open(dir)?.add(KeyEntry::of_server(name, alias, *days))?;
            format!("Wrote {}\nCopy the key to its host. {SERVER_USE}", file.display())
        }
        Command::Client(client) => {
            let file = KeyFolder::open(dir)?.add(client.entry()?)?;
            format!(
                "Wrote {}\nCopy the key to its machine, and use it with --key, -o key= or POHMELFS_KEY.\n",
                file.display()
            )
        }
        Command::List { json } => {
            let entries = KeyFolder::open(dir)?.entries;
            list(&entries, &Box::pin(Limits::ask(&as_admin(global, dir))).await, *json)
        }
        Command::Limit { name, rates } => {
            Box::pin(rates.set_for_key(&as_admin(global, dir), dir, name)).await?
        }
        Command::Renew(args) => renew(KeyFolder::open(dir)?, args)?,
        Command::Revoke { name } => revoke(&as_admin(global, dir), dir, name).await?,
        Command::S3(command) => Box::pin(super::s3::run(&as_admin(global, dir), dir, command)).await?,
        Command::Login { hours } => {
            let key = as_admin(global, dir).key()?;
            let key =
                key.ok_or_else(|| Failure::usage("a key must sign the login token: give --key FILE"))?;
            key.login(wall_clock().plus_millis(u64::from(*hours) * 3_600_000))? + "\n"
        }
    };
    text::end(text::print(&report), ExitCode::SUCCESS)
}

const SERVER_USE: &str = "On the host, install the key with\n\
    `pohmelfs init ... --start --key FILE`, or set `key_file` in the configuration.\n";

/// Returns a copy of the global flags. If the user gave no key, the copy names the admin's key in `dir`,
/// provided that this file exists.
fn as_admin(global: &Global, dir: &Path) -> Global {
    let admin = Some(KeyFolder::file(dir, ADMIN)).filter(|file| file.exists());
    Global { key_file: global.named_key().or(admin), ..global.clone() }
}

fn init(dir: &Path, hosts: &[Host]) -> Result<String, Failure> {
    let files = KeyFolder::init(dir, hosts)?;
    let lines: String = files.iter().map(|file| format!("  {}\n", file.display())).collect();
    let servers = if files.is_empty() {
        "`pohmelfs keys server HOST` makes the key of a machine that runs servers.\n".to_owned()
    } else {
        format!("Copy each key to its host. {SERVER_USE}{lines}")
    };
    Ok(format!(
        "The authority is in {}. Keep it secret, and keep a backup.\nYour own key is {}\n\n{servers}",
        dir.display(),
        KeyFolder::file(dir, ADMIN).display()
    ))
}

impl ClientArgs {
    fn entry(&self) -> Result<KeyEntry, Failure> {
        let mut entry =
            KeyEntry::new(&self.name, if self.admin { KeyRole::Admin } else { KeyRole::Client }, self.days);
        if let Some(path) = &self.path {
            if !path.starts_with('/') {
                return Err(Failure::usage(format!(
                    "--path {path:?}: give a directory of the cluster that begins with /"
                )));
            }
            let names = path.split('/').filter(|name| !matches!(*name, "" | "."));
            let path: String = names.flat_map(|name| ["/", name]).collect();
            entry.key.path = Some(path).filter(|path| !path.is_empty());
        }
        entry.key.read_only = self.read_only;
        entry.key.users = match self.uid {
            Some(uid) => KeyUsers::Only { uid, gid: self.gid.unwrap_or(uid) },
            None if self.squash_root => KeyUsers::SquashRoot,
            None => KeyUsers::Any,
        };
        Ok(entry)
    }
}

fn list(entries: &[KeyEntry], limits: &Limits, json: bool) -> String {
    let state = |entry: &KeyEntry| match () {
        () if entry.revoked => "revoked",
        () if entry.key.expires < wall_clock() => "expired",
        () if entry.key.expires_soon(wall_clock()) => "expiring",
        () => "valid",
    };
    let users = |key: &KeyInfo| match key.users {
        KeyUsers::Any => "any".to_owned(),
        KeyUsers::SquashRoot => "squash-root".to_owned(),
        KeyUsers::Only { uid, gid } => format!("{uid}:{gid}"),
    };
    let path = |key: &KeyInfo| key.path.clone().unwrap_or_else(|| "/".to_owned());
    if json {
        let each = entries.iter().map(|entry @ KeyEntry { key, .. }| {
            let object = json!({
                "name": key.name, "serial": key.serial.to_string(), "role": key.role.to_string(),
                "path": path(key), "read_only": key.read_only, "users": users(key),
                "expires": key.expires.secs(), "state": state(entry),
            });
            limits.added_to(object, LimitedKey::Key(key.serial))
        });
        return format!("{:#}\n", each.collect::<serde_json::Value>());
    }
    let rows = entries.iter().map(|entry @ KeyEntry { key, .. }| {
        let files = path(key) + if key.read_only { " (read-only)" } else { "" };
        let expires = text::local(key.expires).strftime("%Y-%m-%d").to_string();
        let role = key.role.to_string();
        let serial = key.serial.to_string();
        let cells =
            [key.name.as_str(), &role, &files, &users(key), &expires, state(entry), &serial].map(Cell::new);
        (LimitedKey::Key(key.serial), cells.to_vec())
    });
    limits.table(&["name", "role", "files", "users", "expires", "state", "serial"], rows)
}

fn renew(folder: KeyFolder, args: &RenewArgs) -> Result<String, Failure> {
    let mut chosen: Vec<usize> = args.names.iter().map(|name| folder.find(name)).collect::<Result<_, _>>()?;
    if let Some(entry) = chosen.iter().map(|index| &folder.entries[*index]).find(|entry| entry.revoked) {
        return Err(Failure::usage(format!("the key {} was revoked: make a new one", entry.key.name)));
    }
    if chosen.is_empty() {
        chosen.extend((0..folder.entries.len()).filter(|index| !folder.entries[*index].revoked));
    }
    let mut folder = match () {
        () if args.new_authority => folder.with_new_authority()?,
        () if args.drop_old_authority => folder.without_old_authority()?,
        () => folder,
    };
    let mut report = "Copy each file over the old one on its machine. Nothing needs a restart.\n".to_owned();
    for index in chosen {
        let days = &mut folder.entries[index].days;
        *days = args.days.unwrap_or(*days);
        let again = |why| Failure::new(format!("{why}; `pohmelfs keys renew` writes the files again"));
        report += &format!("  {}\n", folder.issue(index).map_err(again)?.display());
    }
    if args.new_authority {
        report += "Once every machine has its file: pohmelfs keys renew --drop-old-authority\n";
    }
    Ok(report)
}

async fn revoke(global: &Global, dir: &Path, name: &str) -> Result<String, Failure> {
    // With a serial, the command also works on a machine that lacks the directory of the keys.
    let (serial, listed) = match name.parse::<KeySerial>() {
        Ok(serial) if !KeyFolder::exists(dir) => (serial, None),
        _ => {
            let folder = KeyFolder::open(dir)?;
            let index = folder.find(name)?;
            (folder.entries[index].key.serial, Some((folder, index)))
        }
    };
    if global.key()?.is_some_and(|key| key.info().serial == serial) {
        return Err(Failure::usage(
            "this command uses that key itself: make another admin's key with `pohmelfs keys client NAME --admin`, and give the new key with --key",
        ));
    }
    let mut client = connect(global, ClientOptions::default()).await?;
    let mut revoked = client.revoke_key(serial).await;
    // While versions are locked, the cluster refuses admins, because it cannot tell whether a serial is a
    // server's. The holder of the authority can tell, and a stolen key must not wait.
    if revoked.as_ref().is_err_and(|error| error.kind() == ErrorKind::PermissionDenied)
        && let Some((folder, index)) = &listed
        && folder.entries[*index].key.role != KeyRole::Server
        && let Some(admin) = global.key()?.filter(|key| key.info().role == KeyRole::Admin)
    {
        client.close().await;
        let key = folder.as_server(&admin.info())?;
        client = Client::connect_with_key(&global.servers()?, ClientOptions::default(), Some(key)).await?;
        revoked = client.revoke_key(serial).await;
    }
    // Without an answer, there may be some.
    let has_secrets = revoked.is_ok() && !client.access_keys().await.is_ok_and(|all| all.is_empty());
    client.close().await;
    revoked?;
    let is_client =
        listed.as_ref().is_some_and(|(folder, at)| folder.entries[*at].key.role == KeyRole::Client);
    let advice = if has_secrets && !is_client {
        "An admin's or a server's key can read the secrets of S3. If such a key was stolen, replace all that `pohmelfs keys s3 list` shows.\n"
    } else {
        ""
    };
    if let Some((mut folder, index)) = listed {
        folder.entries[index].revoked = true;
        folder.save()?;
    }
    Ok(format!("The key {name} is revoked. Its connections end within seconds.\n{advice}"))
}
