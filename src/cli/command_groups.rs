//! The list of commands in `pohmelfs --help`, in groups by task. clap has only one heading for all commands.
//!
//! Holds: only the help changes. Parsing, completions and man pages use clap's own list.

use clap::Command;

pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Set up a cluster", &["try", "init", "keys", "config"]),
    ("Run servers", &["serve", "meta", "data", "s3", "csi"]),
    ("Use files", &["mount", "umount", "fs", "warm", "watch"]),
    ("Monitor", &["status", "health", "top", "stats", "clients", "locks"]),
    ("Administer", &["cluster", "disk", "policy", "quota", "versioning", "workers"]),
    ("Back up and restore", &["snapshot", "trash", "backup", "mirror", "send", "receive", "dump", "restore"]),
    ("Diagnose", &["check", "locate", "bench"]),
    ("Other", &["completions", "version", "help"]),
];

/// Gives `program`, which must be built, a help with the commands in groups.
pub(super) fn grouped(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let width = GROUPS.iter().flat_map(|(_, names)| *names).map(|name| name.len()).max().unwrap_or_default();
    let line = |name: &&str| {
        let about = program.find_subcommand(name)?.get_about()?;
        Some(format!("  {literal}{name:width$}{literal:#}  {about}\n"))
    };
    let groups = GROUPS.iter().map(|(title, names)| {
        format!(" {header}{title}{header:#}\n{}", String::from_iter(names.iter().filter_map(line)))
    });
    // Scripts read the list up to the first empty line, so the line between two groups has a space.
    let list = Vec::from_iter(groups).join(" \n");
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{header}Commands:{header:#}\n{list}\n\
         {header}Options:{header:#}\n{{options}}{{after-help}}"
    );
    program.help_template(template)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::super::Cli;
    use super::*;

    #[test]
    fn each_command_has_one_line_that_fits_a_terminal() {
        let mut program = Cli::command();
        program.build();
        let help = grouped(program.clone()).render_long_help().to_string();
        let list = help.split("\n\n").find_map(|part| part.strip_prefix("Commands:\n")).unwrap();
        assert!(list.lines().all(|line| line.len() <= 80), "{list}");
        let mut listed = Vec::from_iter(list.lines().filter_map(|l| l.strip_prefix("  ")?.split(' ').next()));
        let mut all =
            Vec::from_iter(program.get_subcommands().filter(|c| !c.is_hide_set()).map(Command::get_name));
        listed.sort_unstable();
        all.sort_unstable();
        assert_eq!(listed, all);
    }
}
