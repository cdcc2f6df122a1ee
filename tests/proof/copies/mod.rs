//! `fs put` and `fs get` are as safe as cp(1) and rsync(1).

mod exfat;
mod kinds;
mod limits;
mod mirrors;
mod repeats;
mod rights;
mod trees;
mod whole;

use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;

use pohmelfs::Client;
use pohmelfs_base::types::SetAttr;
use pohmelfs_kit::Cluster;
use pohmelfs_kit::node::program;
use tempfile::TempDir;

/// User and group of the commands that root does not run.
const USER: u32 = 4321;

const FUNCTIONS: &str = r#"
fs() { "$PROGRAM" fs "$@"; }
refused() { if "$@"; then false; else [ $? -le 2 ]; fi; }
is() { [ "$1" = "$2" ]; }
field() { fs stat --json "$2" | sed -E "s/.*\"$1\":\"?([^\",}]*).*/\1/"; }
umask 022
set -eux
"#;

fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// A cluster and a local directory, both open to all users.
struct Sides {
    client: Client,
    cluster: Cluster,
    local: TempDir,
}

impl Sides {
    async fn start() -> Self {
        let cluster = Cluster::keyless(1, 1).await;
        cluster.at_newest_level().await;
        Self::of(cluster).await
    }

    async fn of(cluster: Cluster) -> Self {
        let client = cluster.client().await;
        let local = tempfile::tempdir().unwrap();
        client.setattr("/", SetAttr { mode: Some(0o777), ..SetAttr::default() }, true).await.unwrap();
        std::fs::set_permissions(local.path(), PermissionsExt::from_mode(0o777)).unwrap();
        // Another user may not reach the directory of the build.
        let copied =
            Command::new("cp").arg(program().get_program()).arg(local.path().join("pohmelfs")).status();
        assert!(copied.unwrap().success());
        Self { client, cluster, local }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.local.path().join(name)
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-c", &format!("{FUNCTIONS}{script}")]).current_dir(self.local.path());
        command.env("PROGRAM", self.path("pohmelfs")).env("POHMELFS_CLUSTER", &self.cluster.addresses()[0].0);
        command.env_remove("POHMELFS_KEY");
        command
    }

    /// Runs a script in which every command must succeed.
    fn run(&self, script: &str) {
        succeeds(&mut self.shell(script));
    }

    fn run_as_user(&self, script: &str) {
        if is_root() { succeeds(self.shell(script).uid(USER).gid(USER)) } else { self.run(script) }
    }
}

fn succeeds(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}
