//! The conditions under which figures may be published. Each function returns the reason of its refusal.

/// Fewer runs have no middle.
const RUNS_MIN: usize = 3;
/// Processors that the rest of an idle machine may keep busy.
const BUSY_MAX: f64 = 0.2;

/// `built_as` is what `build.rs` has recorded.
pub fn release(what: &str, built_as: &str) -> Result<(), String> {
    match built_as.strip_prefix("release,opt-level=") {
        Some("1" | "2" | "3" | "s" | "z") => Ok(()),
        _ => Err(format!("{what} is not a release build ({built_as})")),
    }
}

/// `built_as` is the mark that `src/main.rs` leaves in the program.
pub fn shipped(built_as: &str) -> Result<(), String> {
    match built_as.strip_suffix(",packaged") {
        Some(profile) => release("the program", profile),
        None => Err(format!(
            "the program ({built_as}) is not the one that scripts/package ships: \
             name none, or one that scripts/static has built"
        )),
    }
}

pub fn peers(missing: &[&str]) -> Result<(), String> {
    if missing.is_empty() { Ok(()) } else { Err(format!("not in PATH: {}", missing.join(", "))) }
}

/// Servers and peers inherit the environment.
pub fn variables(mut names: impl Iterator<Item = String>) -> Result<(), String> {
    let starts = ["POHMELFS_", "ETCD_", "MINIO_", "WEED_"];
    let found =
        names.find(|name| name != "POHMELFS_BIN" && starts.iter().any(|start| name.starts_with(start)));
    found.map_or(Ok(()), |name| Err(format!("the variable {name} may alter the method")))
}

pub fn disk(filesystem: &str) -> Result<(), String> {
    match filesystem {
        "tmpfs" | "ramfs" => Err("--dir is in memory, where an fsync costs nothing".into()),
        _ => Ok(()),
    }
}

pub fn runs(cell: &str, figures: &[f64]) -> Result<(), String> {
    match figures.iter().filter(|figure| figure.is_finite()).count() {
        RUNS_MIN.. => Ok(()),
        count => Err(format!("{cell} has {count} runs, and needs {RUNS_MIN}")),
    }
}

/// Reads samples of `/proc/stat` until the machine was idle between two of them. Waits for the disk count as
/// work, and so does time that the hypervisor takes.
pub fn idle(samples: impl Iterator<Item = String>) -> Result<(), String> {
    let mut before = (f64::NAN, f64::NAN);
    let mut busy = f64::NAN;
    for stat in samples {
        let ticks = Vec::from_iter(stat.split_whitespace().skip(1).take(8).flat_map(str::parse::<f64>));
        let cores = stat.lines().skip(1).filter(|line| line.starts_with("cpu")).count();
        let all = ticks.iter().sum::<f64>();
        let idle = ticks[3];
        busy = cores as f64 * (1.0 - (idle - before.1) / (all - before.0));
        if busy <= BUSY_MAX {
            return Ok(());
        }
        before = (all, idle);
    }
    Err(format!("the machine is not idle: {busy:.2} processors are busy, and {BUSY_MAX} may be"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_optimised_profile_release_passes() {
        assert!(release("it", "release,opt-level=3").is_ok());
        for other in ["", "profiling,opt-level=3", "release,opt-level=0", "release,opt-level=3,assertions"] {
            assert!(release("it", other).is_err(), "{other}");
        }
    }

    #[test]
    fn only_the_program_of_the_packages_is_measured() {
        assert!(shipped("release,opt-level=2,packaged").is_ok());
        for other in ["unmarked", "release,opt-level=2", "debug,opt-level=0,assertions,packaged"] {
            assert!(shipped(other).is_err(), "{other}");
        }
    }

    #[test]
    fn missing_peers_variables_and_memory_as_a_disk_are_refused() {
        let with = |name: &str| variables(["PATH".into(), name.into()].into_iter());
        assert!(peers(&[]).is_ok() && peers(&["etcd"]).is_err());
        assert!(with("POHMELFS_BIN").is_ok() && with("POHMELFS_THREADS").is_err());
        assert!(disk("ext4").is_ok() && disk("tmpfs").is_err());
    }

    #[test]
    fn a_run_without_a_figure_does_not_count() {
        assert!(runs("it", &[1.0, 2.0, 3.0]).is_ok() && runs("it", &[1.0, 2.0, f64::NAN]).is_err());
    }

    #[test]
    fn the_machine_must_be_idle_now_whatever_it_did_before() {
        let stat =
            |[user, idle, disk]: &[u32; 3]| format!("cpu  {user} 0 0 {idle} {disk} 0 0 0\ncpu0\ncpu1\n");
        let passes = |samples: &[[u32; 3]]| idle(samples.iter().map(stat)).is_ok();
        assert!(passes(&[[9000, 0, 0], [9200, 0, 0], [9205, 195, 0]]));
        assert!(!passes(&[[0, 9000, 0], [30, 9170, 0]]));
        assert!(!passes(&[[0, 9000, 0], [0, 9100, 100]]));
    }
}
