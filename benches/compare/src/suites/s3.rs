//! The S3 gateway beside SeaweedFS and MinIO, each with one replica. curl makes the load.

use std::process::{Child, Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use pohmelfs_kit::until;
use serde_json::{Value, json};

use crate::machine::{MIB, disk_bytes_read, has, new_dir, output, seconds, sh, shell, wait};
use crate::ours::Ours;
use crate::plan::Plan;
use crate::table::Table;

const ADDRESS: &str = "127.0.0.1:9000";
/// The id and the secret of the peers' access key.
const WORD: &str = "benchmark";

pub fn measure(plan: &Plan) -> Vec<Table> {
    let mut table =
        Table::new("One replica, plain HTTP, and unsigned bodies. SeaweedFS does not fsync.".into());
    sh(&format!(
        "head -c 4096 /dev/urandom >small; head -c {} /dev/urandom >large; : >empty",
        large_mib(plan) * MIB
    ));
    for run in 0..plan.runs(3) {
        for build in plan.builds() {
            let ours = Ours::start(plan, &build, 1, 1);
            let key: Value = serde_json::from_str(&ours.answer_to("keys s3 add bench --json")).unwrap();
            let user = ["id", "secret"].map(|field| key[field].as_str().unwrap()).join(":");
            let server = Server::start(&mut ours.admin_command(&format!("s3 --listen {ADDRESS}")), user);
            let mut add = |row: &str, figure| table.add(row, &build.column("POHMELFS"), figure);
            if plan.has("objects") {
                server.objects(plan, &mut add);
            }
            if plan.has("pages") && run == 0 {
                server.pages(plan, &mut add);
            }
        }
        if plan.has("objects") {
            for (column, mut command) in peers() {
                let server = Server::start(&mut command, format!("{WORD}:{WORD}"));
                server.objects(plan, &mut |row, figure| table.add(row, column, figure));
            }
        }
    }
    vec![table]
}

fn large_mib(plan: &Plan) -> usize {
    plan.size(64, 5)
}

fn peers() -> impl Iterator<Item = (&'static str, Command)> {
    let credentials = json!([{ "accessKey": WORD, "secretKey": WORD }]);
    let users = json!({ "identities": [{ "name": WORD, "credentials": credentials, "actions": ["Admin"] }] });
    let weed = format!(
        "echo '{users}' >users; exec weed server -dir=. -ip=127.0.0.1 -volume.max=100 -master.telemetry=false -s3 -s3.port=9000 -s3.config=users"
    );
    let minio = format!(
        "MINIO_ROOT_USER={WORD} MINIO_ROOT_PASSWORD={WORD} MINIO_UPDATE=off MINIO_BROWSER=off exec minio server --certs-dir certs --address {ADDRESS} data"
    );
    let all = [("SeaweedFS", "weed", weed), ("MinIO", "minio", minio)];
    all.into_iter().filter(|(_, program, _)| has(program)).map(|(column, _, script)| {
        let mut command = shell(&script);
        command.current_dir(new_dir());
        (column, command)
    })
}

/// A server with the bucket `bench`.
struct Server {
    process: Child,
    user: String,
}

impl Server {
    fn start(command: &mut Command, user: String) -> Self {
        let server =
            Self { process: command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap(), user };
        // Just after its start, SeaweedFS fails requests that come at the same time.
        for (path, file) in [("", "empty"), ("/first[1-500]", "small")] {
            wait(until("the server to store", async || {
                let ran = server.curl(16, path, Some(file)).output().unwrap();
                if ran.status.success() { Ok(()) } else { Err(format!("{ran:?}")) }
            }));
        }
        server
    }

    /// Puts `file` to all paths that the pattern stands for, or gets them.
    fn curl(&self, callers: usize, pattern: &str, file: Option<&str>) -> Command {
        let mut curl = shell(
            r#"exec curl --no-progress-meter --fail --fail-early --noproxy '*' --parallel --parallel-immediate \
               --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' "$@" >/dev/null"#,
        );
        curl.args(["--user", &self.user, "--parallel-max", &callers.to_string()]);
        match file {
            None => &mut curl,
            Some("large") => curl.args(["--upload-file", "large"]),
            // With `--upload-file`, each request would first wait for `100 Continue`.
            Some(file) => curl.args(["-XPUT", "-Hcontent-type:a/b", "--data-binary", &format!("@{file}")]),
        }
        .arg(format!("http://{ADDRESS}/bench{pattern}"));
        curl
    }

    fn time(&self, callers: usize, pattern: &str, file: Option<&str>) -> f64 {
        seconds(|| output(&mut self.curl(callers, pattern, file)))
    }

    /// Seconds for a page of 1,000 keys.
    fn page(&self, dir: &str) -> f64 {
        self.time(1, &format!("?list-type=2&prefix={dir}%2F&start-after={dir}%2Fa[1-10]"), None) / 10.0
    }

    fn objects(&self, plan: &Plan, add: &mut dyn FnMut(&str, f64)) {
        let count = plan.size(3000, 1000);
        let mib = large_mib(plan);
        for (method, puts) in [("PUT", true), ("GET", false)] {
            let took = self.time(16, &format!("/d/k[1-{count}]"), puts.then_some("small"));
            add(&format!("{method} of 4 KiB, 16 callers, per second"), f64::from(count) / took);
        }
        add("keys listed per second", 1000.0 / self.page("d"));
        let rate = |file| 4.0 * mib as f64 / self.time(4, "/large[1-4]", file);
        add(&format!("PUT of {mib} MiB, 4 callers, MiB/s"), rate(Some("large")));
        plan.drop_caches();
        // This brings curl back into memory.
        self.time(1, "/d/k1", None);
        // Some caches keep only what is read repeatedly.
        for state in [Some("cold"), None, None, Some("warm")] {
            let before = disk_bytes_read();
            let rate = rate(None);
            if let Some(state) = state {
                add(&format!("{state} GET of {mib} MiB, 4 callers, MiB/s"), rate);
                let share = (disk_bytes_read() - before) / (4 * mib * MIB) as f64;
                add(&format!("{state} GET, read from the disk, %"), 100.0 * share);
            }
        }
    }

    fn pages(&self, plan: &Plan, add: &mut dyn FnMut(&str, f64)) {
        for count in [1000, plan.size(1_000_000, 2000)] {
            let dir = count.to_string();
            let is_over = AtomicBool::new(false);
            self.time(64, &format!("/{dir}/k[1-{count}]"), Some("empty"));
            add(&format!("a page of {count} keys, ms"), 1e3 * self.page(&dir));
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    for round in (0..100).take_while(|_| !is_over.load(Ordering::Relaxed)) {
                        self.time(1, &format!("/{dir}/k[1-100]-{round}"), Some("empty"));
                    }
                });
                add(&format!("a page of {count} keys while keys are added, ms"), 1e3 * self.page(&dir));
                is_over.store(true, Ordering::Relaxed);
            });
        }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.process.kill().and_then(|()| self.process.wait()).unwrap();
    }
}
