//! `pohmelfs completions` and `pohmelfs manual`: the help of all commands, for shells and for man(1).

#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, CommandFactory};

use super::{Cli, Failure, text};

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  source <(pohmelfs completions bash)
  pohmelfs completions fish > ~/.config/fish/completions/pohmelfs.fish")]
pub(super) struct CompletionsArgs {
    /// The shell
    #[arg(ignore_case = true)]
    shell: clap_complete::Shell,
}

#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  pohmelfs manual /usr/local/share/man/man1")]
pub(super) struct ManualArgs {
    /// The directory for the pages
    dir: PathBuf,
}

pub(super) fn completions(args: &CompletionsArgs) -> Result<ExitCode, Failure> {
    // `clap_complete` panics if it cannot write its output, so let it write to memory first.
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut Cli::command(), "pohmelfs", &mut script);
    text::end(text::print(&String::from_utf8_lossy(&script)), ExitCode::SUCCESS)
}

pub(super) fn pages(args: &ManualArgs) -> Result<ExitCode, Failure> {
    let mut command = Cli::command().disable_help_subcommand(true);
    command.build();
    std::fs::create_dir_all(&args.dir)
        .and_then(|()| write_pages(&command, &args.dir))
        .map_err(|e| Failure::new(format!("cannot write the pages to {}: {e}", args.dir.display())))?;
    Ok(ExitCode::SUCCESS)
}

fn write_pages(command: &clap::Command, dir: &Path) -> std::io::Result<()> {
    let page = clap_mangen::Man::new(command.clone()).source(concat!("pohmelfs ", env!("CARGO_PKG_VERSION")));
    let mut roff = Vec::new();
    page.render(&mut roff)?;
    let roff = String::from_utf8_lossy(&roff);
    let roff = match roff.split_once(".SH EXTRA\n") {
        Some((options, extra)) => options.to_owned() + &sections(extra),
        None => roff.to_string(),
    };
    std::fs::write(dir.join(page.get_filename()), roff)?;
    command
        .get_subcommands()
        .filter(|below| !below.is_hide_set())
        .try_for_each(|below| write_pages(below, dir))
}

/// Lays out the text that follows the options, which `clap_mangen` leaves as plain lines. Its headings become
/// sections, and `man` fills only the prose, not examples and tables.
fn sections(extra: &str) -> String {
    let mut is_option_list = false;
    let lines = extra.lines().map(|line| {
        if let Some(title @ ("Examples" | "Mount options")) = line.strip_suffix(':') {
            is_option_list = title != "Examples";
            return format!(".SH {}\n", title.to_uppercase());
        }
        match line.trim_start().split_once("  ") {
            Some((option, text)) if is_option_list => {
                format!(".TP\n\\fB{option}\\fR\n{}\n", text.trim_start())
            }
            _ if line.is_empty() => ".PP\n".to_owned(),
            _ if line.contains("  ") => format!(".nf\n{line}\n.fi\n"),
            _ => format!("{line}\n"),
        }
    });
    let roff = String::from_iter(lines).replace(".fi\n.nf\n", "");
    if roff.starts_with(".SH") { roff } else { format!(".SH NOTES\n{roff}") }
}
