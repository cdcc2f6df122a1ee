//! Another network namespace, behind a link with a delay or with a limited rate. It ends with the suite.
//!
//! Not every kernel has netem, so for a delay, threads carry the packets between two tun devices.

use std::fs::File;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::process::Command;
use std::sync::atomic::{AtomicU8, Ordering::Relaxed};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use crate::machine::{HOST, output, seconds, sh, shell};
use crate::table::median;

const SUBNET: &str = "10.99.0";
const FAR_HOST: &str = "10.99.0.2";
/// Large packets keep the processor time of the threads small.
const MTU: usize = 65_000;
/// Packets on their way in each direction; more than TCP sends within a millisecond.
const PACKETS_MAX: usize = 1024;

pub struct Link {
    /// The name of the device at the far end, and of the file of its namespace.
    name: String,
    /// The address at the far end.
    pub ip: String,
}

impl Link {
    pub fn new(round_trip: Duration) -> Self {
        let near = tun("near");
        let far = tun("far");
        let up = |device, own, peer| {
            format!("ip address add {own} peer {peer} dev {device} && ip link set {device} mtu {MTU} up")
        };
        sh("touch far.net && unshare --net=far.net true && ip link set far netns ./far.net");
        sh(&up("near", HOST, FAR_HOST));
        sh(&format!("nsenter --net=far.net sh -c 'ip link set lo up && {}'", up("far", FAR_HOST, HOST)));
        carry(near.try_clone().unwrap(), far.try_clone().unwrap(), round_trip / 2);
        carry(far, near, round_trip / 2);
        Self { name: "far".into(), ip: FAR_HOST.into() }
    }

    /// Makes the switch for [`Link::to_switch`]. The suite's own network reaches it without a limit.
    pub fn make_switch() {
        // Without an address of its own, a bridge takes the lowest of its ports, which changes as they come.
        sh("ip link add switch address 02:00:00:00:00:01 up type bridge");
        sh(&format!("ip route add {SUBNET}.0/24 dev switch src {HOST}"));
    }

    /// A new machine at the switch. It has jumbo frames, so headers take less than 1 % of its link.
    pub fn to_switch() -> Self {
        static NEXT: AtomicU8 = AtomicU8::new(10);
        let number = NEXT.fetch_add(1, Relaxed);
        let name = format!("port{number}");
        let ip = format!("{SUBNET}.{number}");
        sh(&format!("touch {name}.net && unshare --net={name}.net ip link set lo up"));
        sh(&format!(
            "ip link add {name} mtu 9000 master switch up type veth peer {name} mtu 9000 netns ./{name}.net"
        ));
        let up = shell(&format!("ip address add {ip}/24 dev {name} && ip link set {name} up"));
        let link = Self { name, ip };
        output(&mut link.behind(&up));
        link
    }

    /// Sets the rate in both directions of a link to the switch. Its queue holds 50 ms.
    pub fn limit(&self, mbit: Option<u32>) {
        let queue =
            mbit.map_or("pfifo".into(), |mbit| format!("tbf rate {mbit}mbit burst 256k latency 50ms"));
        let mut set = shell(&format!("tc qdisc replace dev {} root {queue}", self.name));
        output(&mut self.behind(&set));
        output(&mut set);
    }

    /// Connects a link to the switch, or lets its packets vanish.
    pub fn plug(&self, is_in: bool) {
        sh(&format!("ip link set {} {}", self.name, if is_in { "master switch" } else { "nomaster" }));
    }

    /// The words that run a program at the far end.
    pub fn launcher(&self) -> [String; 2] {
        ["nsenter".into(), format!("--net={}/{}.net", std::env::temp_dir().display(), self.name)]
    }

    /// The same command, with only the variables that were set for it, at the far end of the link.
    pub fn behind(&self, command: &Command) -> Command {
        let [program, namespace] = self.launcher();
        let mut far = Command::new(program);
        far.current_dir(std::env::temp_dir()).arg(namespace);
        far.arg(command.get_program()).args(command.get_args());
        far.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        far.envs(command.get_envs().filter_map(|(name, value)| Some((name, value?))));
        far
    }

    /// The sentence for the method of a table whose mounts are behind this link.
    pub fn describe(&self) -> String {
        format!("A round trip between mount and servers takes {:.2} ms.", self.round_trip_ms())
    }

    /// The real round trip, with the wake-ups of the threads: until the far end refuses a connection.
    pub fn round_trip_ms(&self) -> f64 {
        let refusal = || TcpStream::connect((FAR_HOST, 1)).unwrap_err().kind();
        let time = |_| seconds(|| assert_eq!(refusal(), io::ErrorKind::ConnectionRefused));
        1e3 * median(&(0..100).map(time).collect::<Vec<_>>())
    }
}

#[expect(unsafe_code, reason = "only an ioctl attaches to a tun device")]
fn tun(name: &str) -> File {
    let file = File::options().read(true).write(true).open("/dev/net/tun").expect("/dev/net/tun");
    let flags = u16::try_from(libc::IFF_TUN | libc::IFF_NO_PI).unwrap();
    let mut request = [0_u8; size_of::<libc::ifreq>()];
    request[..name.len()].copy_from_slice(name.as_bytes());
    request[libc::IFNAMSIZ..][..2].copy_from_slice(&flags.to_ne_bytes());
    // SAFETY: the kernel reads and writes one `ifreq`, and `request` has that size.
    let result = unsafe { libc::ioctl(file.as_raw_fd(), libc::TUNSETIFF, request.as_mut_ptr()) };
    assert_eq!(result, 0, "the tun device {name}: {}", io::Error::last_os_error());
    file
}

fn carry(mut from: File, mut to: File, delay: Duration) {
    let (send, packets) = mpsc::sync_channel::<(Instant, Vec<u8>)>(PACKETS_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; MTU];
        loop {
            let len = from.read(&mut buffer).unwrap();
            send.send((Instant::now() + delay, buffer[..len].to_vec())).unwrap();
        }
    });
    thread::spawn(move || {
        // By default, the kernel may prolong each sleep by 50 microseconds.
        rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1)).unwrap();
        for (due, packet) in packets {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&packet).unwrap();
        }
    });
}
