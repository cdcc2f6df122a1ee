//! `pohmelfs config`: prints an example configuration, or a given configuration as the program understands
//! it.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use rustix::fs::Access;
use rustix::io::Errno;
use serde_json::json;

use super::service::FileArgs;
use super::{files, gateway};
use crate::cli::keys::own::of_server;
use crate::cli::{Failure, Global, logging, text};
use crate::config::{Detail, Machine, Plan, STATE_DIRECTORY, fast};
use crate::meta::keyless;
use crate::runtime::disk::RealDisk;

const EXAMPLE_HEADER: &str = "\
# A cluster of one machine, which only that machine reaches:
#   pohmelfs serve --config FILE
# For several machines, `pohmelfs init --hosts A,B,C` writes the files.
#
# A machine may have [meta], [data] or both. A key after `#` shows its default.
# A part [fast] with `directories` adds a data server for the fast disks.
# A part [s3] adds an S3 gateway. Its keys are the flags of `pohmelfs s3`.
# Sizes and times stand in quotes: \"4GiB\", \"10s\".
";

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs config example > pohmelfs.toml
  pohmelfs config check pohmelfs.toml")]
pub(in crate::cli) struct ConfigArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Clone, Debug, Subcommand)]
enum Command {
    /// Print a working configuration, with every key explained
    #[command(after_help = "Examples:\n  pohmelfs config example > pohmelfs.toml")]
    Example,
    /// Validate a configuration, and print its effective values or all its errors
    #[command(after_help = "\
Examples:
  pohmelfs config check
  pohmelfs config check host1.toml --set meta.limits.cache_bytes=4GiB
  pohmelfs config check --json | jq -r '.data.directories[]'")]
    Check {
        /// The configuration file to check; the same as --config
        file: Option<PathBuf>,
        #[command(flatten)]
        source: FileArgs,
        /// Print JSON, with sizes in bytes and times in milliseconds
        #[arg(long)]
        json: bool,
    },
    /// Print a line for each directory of the servers: `meta` or `data`, then the path. With this list,
    /// systemd starts the service only after these paths are mounted
    #[command(hide = true, after_help = "Examples:\n  pohmelfs config directories --config host1.toml")]
    Directories(FileArgs),
}

pub(in crate::cli) fn run(global: &Global, args: &ConfigArgs) -> Result<ExitCode, Failure> {
    logging::start(global, "warn").map_err(Failure::usage)?;
    let output = match &args.command {
        Command::Example => {
            let plan =
                Plan::new(vec!["127.0.0.1".parse().map_err(Failure::new)?], Path::new(STATE_DIRECTORY));
            EXAMPLE_HEADER.to_owned() + &plan.machines().map_err(Failure::new)?[0].to_toml(Detail::Explained)
        }
        Command::Check { file, source, json } => {
            let machine = files::load(file.as_ref().unwrap_or(&source.config), &source.set)?;
            check_keys(&Machine { fast: None, ..machine.clone() })?;
            let mut values = json!(machine);
            let mut text = understood(&machine);
            if let Some(settings) = gateway::settings(file.as_ref().unwrap_or(&source.config), &source.set)? {
                gateway::check(&settings)?;
                let lines = String::from_iter(
                    settings.iter().map(|(key, value)| format!("{key} = {}\n", json!(value))),
                );
                text = format!("[s3]\n{lines}\n{text}#   an S3 gateway\n");
                values["s3"] = json!(settings);
            }
            if *json { format!("{values:#}\n") } else { text }
        }
        Command::Directories(source) => {
            let mut lines = String::new();
            let machine = files::load(&source.config, &source.set)?;
            for server in machine.servers() {
                lines.extend(
                    server
                        .directories
                        .iter()
                        .map(|dir| format!("{} {}\n", server.part.name(), dir.display())),
                );
            }
            lines
        }
    };
    text::end(text::print(&output), ExitCode::SUCCESS)
}

/// Loads the key of each server, as its start would.
fn check_keys(machine: &Machine) -> Result<(), Failure> {
    if let Some(meta) = &machine.meta {
        keyless::admit(&RealDisk, meta)
            .map_err(|why| Failure::usage(format!("{} cannot start: {why}", meta.name)))?;
    }
    for server in machine.servers() {
        // The file belongs to the user of the service, so another user learns nothing from a refusal.
        if rustix::fs::access(&server.key_file, Access::READ_OK) == Err(Errno::ACCESS) {
            let file = server.key_file.display();
            let name = &server.name;
            text::note(&format!("the key file {file} of {name} is not checked: run this as root\n"));
        } else {
            of_server(&server.key_file, server.allow_keyless)
                .map_err(|why| Failure::usage(format!("{} cannot start: {why}", server.name)))?;
        }
    }
    Ok(())
}

/// The text of `config check`: every key of the configuration with its value, then the verdict. The verdict
/// comes last, so that it stays on the screen.
fn understood(machine: &Machine) -> String {
    let keys = machine.to_toml(Detail::All) + &machine.fast.as_ref().map(fast::to_toml).unwrap_or_default();
    let mut text = format!("{}\n# The configuration is fine. It runs:\n", keys.trim_start());
    for server in machine.servers() {
        text += &format!("#   the {} {}, reached at {}\n", server.part.title(), server.name, server.address);
    }
    text
}
