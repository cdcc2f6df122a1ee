//! INIT: the first request, in which kernel and mount agree on version, capabilities and limits.
//!
//! A pure function from the kernel's offer and the options of the mount to the answer. Called by `session`
//! before any other request is read.

use zerocopy::FromBytes;

use super::abi::{self, cap};
use super::options::{Negotiated, Options, Transport};

/// The capabilities that are requested if the kernel offers them:
/// - the kernel checks permissions and access lists, because only the kernel knows all rights of a caller
///   (this implies `default_permissions`);
/// - simultaneous reads, lookups and direct I/O of the same file;
/// - both kinds of file locks are sent to the mount;
/// - each create carries the caller's umask, because a default ACL may replace the umask; it also carries the
///   group of the parent directory if the caller is a member of that group;
/// - the mount clears setuid and setgid when the kernel says so; otherwise the kernel would ask for an
///   attribute before each write;
/// - the kernel drops cached pages when size or mtime has changed, and asks for directory pages with
///   attributes if programs have used the attributes of listed entries;
/// - files that bypass the cache can also be mapped shared;
/// - the mount can make the kernel ask for a cached name again, without dropping the cached names below that
///   name;
/// - `sync(2)` and `syncfs(2)` reach the mount (FUSE 7.47, and only for the root of the machine);
/// - `.` and `..` can be looked up (for NFS export).
///
/// `ATOMIC_O_TRUNC` must not be among them, and `ASYNC_DIO` must (src/mount/fs/kernel/README.md).
const WANTED: u64 = cap::POSIX_ACL
    | cap::ASYNC_READ
    | cap::POSIX_LOCKS
    | cap::EXPORT_SUPPORT
    | cap::BIG_WRITES
    | cap::DONT_MASK
    | cap::FLOCK_LOCKS
    | cap::AUTO_INVAL_DATA
    | cap::DO_READDIRPLUS
    | cap::READDIRPLUS_AUTO
    | cap::ASYNC_DIO
    | cap::PARALLEL_DIROPS
    | cap::ABORT_ERROR
    | cap::MAX_PAGES
    | cap::HANDLE_KILLPRIV_V2
    | cap::SETXATTR_EXT
    | cap::INIT_EXT
    | cap::CREATE_SUPP_GROUP
    | cap::HAS_EXPIRE_ONLY
    | cap::HAS_SYNCFS
    | cap::DIRECT_IO_ALLOW_MMAP;

/// The result of negotiating.
#[derive(Debug, PartialEq, Eq)]
pub enum Init {
    /// Kernel and mount agree: the answer, and what was agreed.
    Agreed(abi::InitOut, Negotiated),
    /// The kernel speaks a newer major version. This answer names the mount's version, and the kernel then
    /// sends INIT again.
    Again(abi::InitOut),
    /// The kernel is too old, or its request is malformed.
    Refused(String),
}

/// Negotiates with the kernel. `rings` says that io_uring is ready for use. `page_len` is the size of the
/// kernel's memory pages (4, 16 or 64 KiB), the unit in which the kernel counts the length of the longest
/// request.
pub fn negotiate(body: &[u8], options: &Options, rings: bool, page_len: u32) -> Init {
    let Ok((asked, more)) = abi::InitIn::read_from_prefix(body) else {
        return Init::Refused("the kernel's first request is too short".to_owned());
    };
    let ours = abi::InitOut { major: abi::MAJOR, minor: abi::MINOR, ..Default::default() };
    if asked.major > abi::MAJOR {
        return Init::Again(ours);
    }
    if asked.major < abi::MAJOR || asked.minor < abi::MINOR_MIN {
        return Init::Refused(format!(
            "the kernel speaks FUSE {}.{}, at least {}.{} (Linux 5.4) is needed",
            asked.major,
            asked.minor,
            abi::MAJOR,
            abi::MINOR_MIN
        ));
    }
    let mut offered = u64::from(asked.flags);
    if offered & cap::INIT_EXT != 0
        && let Ok((more, _)) = abi::InitMoreIn::read_from_prefix(more)
    {
        offered |= u64::from(more.flags2) << 32;
    }
    let mut wanted = WANTED;
    if rings {
        wanted |= cap::OVER_IO_URING;
    }
    let capabilities = offered & wanted;
    let has = |bit: u64| capabilities & bit != 0;
    if !has(cap::POSIX_ACL) {
        return Init::Refused("the kernel does not check access lists on FUSE filesystems".to_owned());
    }
    // Without this capability the kernel allows 32 pages.
    let pages_max = if has(cap::MAX_PAGES) { u32::from(u16::MAX) } else { 32 };
    let pages = (options.io_len_max / page_len).clamp(1, pages_max);
    let io_len_max = pages * page_len;
    let background = options.background_max.max(1);
    let answer = abi::InitOut {
        readahead: asked.readahead,
        // The conversions cannot fail: each half has 32 bits.
        flags: u32::try_from(capabilities & 0xffff_ffff).unwrap_or(0),
        flags2: u32::try_from(capabilities >> 32).unwrap_or(0),
        background,
        // Writers have to wait from three quarters of `background` on, as with the kernel's own defaults.
        congestion: (background - background / 4).max(1),
        write: io_len_max,
        time_gran: 1,
        pages: u16::try_from(pages).unwrap_or(u16::MAX),
        ..ours
    };
    let negotiated = Negotiated {
        transport: if has(cap::OVER_IO_URING) { Transport::Uring } else { Transport::Dev },
        minor: asked.minor.min(abi::MINOR),
        io_len_max,
        background_max: background,
        capabilities,
    };
    Init::Agreed(answer, negotiated)
}

#[cfg(test)]
mod tests {
    use zerocopy::IntoBytes;

    use super::*;

    const PAGE: u32 = 4096;

    fn asked(major: u32, minor: u32, flags: u64) -> Vec<u8> {
        let low = u32::try_from(flags & 0xffff_ffff).unwrap();
        let head = abi::InitIn { major, minor, readahead: 1 << 17, flags: low };
        let more = abi::InitMoreIn { flags2: u32::try_from(flags >> 32).unwrap(), ..Default::default() };
        [head.as_bytes(), more.as_bytes()].concat()
    }

    #[test]
    fn only_common_capabilities_are_agreed_on() {
        let options = Options::default();
        let Init::Agreed(answer, negotiated) = negotiate(&asked(7, 45, u64::MAX), &options, true, PAGE)
        else {
            panic!("a new kernel is refused")
        };
        assert_eq!(negotiated.transport, Transport::Uring);
        assert_eq!(negotiated.io_len_max, 1 << 20);
        assert_ne!(answer.flags2 & 1 << 12, 0, "the mount asks for SYNCFS");
        assert_eq!((answer.write, answer.pages, answer.time_gran), (1 << 20, 256, 1));
        assert_eq!(negotiated.capabilities & 1 << 16, 0, "the kernel does not collect writes");
        assert_ne!(negotiated.capabilities & cap::DIRECT_IO_ALLOW_MMAP, 0);

        let Init::Agreed(answer, negotiated) = negotiate(&asked(7, 45, u64::MAX), &options, false, PAGE)
        else {
            panic!("a new kernel is refused")
        };
        assert_eq!((negotiated.transport, answer.flags2 & 1 << 9), (Transport::Dev, 0));

        let old = asked(7, 31, u64::from(u32::MAX) & !(cap::INIT_EXT | cap::MAX_PAGES));
        let Init::Agreed(answer, negotiated) = negotiate(&old, &options, true, PAGE) else {
            panic!("Linux 5.4 is refused")
        };
        assert_eq!((negotiated.transport, answer.flags2), (Transport::Dev, 0));
        assert_eq!(negotiated.io_len_max, 128 << 10);
    }

    /// The longest request has the same number of bytes for all sizes of memory pages. The kernel counts in
    /// its own pages.
    #[test]
    fn the_longest_request_does_not_depend_on_the_page_size() {
        let options = Options::default();
        for (page_len, pages) in [(4 << 10, 256), (16 << 10, 64), (64 << 10, 16), (2 << 20, 1)] {
            let decided = negotiate(&asked(7, 45, u64::MAX), &options, true, page_len);
            let Init::Agreed(answer, negotiated) = decided else {
                panic!("refused with pages of {page_len}")
            };
            let len = u32::from(answer.pages) * page_len;
            assert_eq!((u32::from(answer.pages), answer.write, negotiated.io_len_max), (pages, len, len));
            assert_eq!(len, options.io_len_max.max(page_len));
        }
        let old = asked(7, 31, u64::from(u32::MAX) & !(cap::INIT_EXT | cap::MAX_PAGES));
        let Init::Agreed(_, negotiated) = negotiate(&old, &options, false, 64 << 10) else {
            panic!("refused")
        };
        assert_eq!(negotiated.io_len_max, 1 << 20, "32 pages would be 2 MiB");
    }

    #[test]
    fn other_versions_are_negotiated_again_or_refused() {
        let options = Options::default();
        let decide = |body: &[u8]| negotiate(body, &options, true, PAGE);
        let Init::Again(answer) = decide(&asked(8, 0, 0)) else { panic!("8 is not ours") };
        assert_eq!((answer.major, answer.minor), (7, 45));
        std::assert_matches!(decide(&asked(7, 30, 0)), Init::Refused(_));
        std::assert_matches!(decide(&asked(6, 99, 0)), Init::Refused(_));
        std::assert_matches!(decide(b"short"), Init::Refused(_));
        let unchecked = asked(7, 45, !cap::POSIX_ACL);
        std::assert_matches!(decide(&unchecked), Init::Refused(_), "nothing would check permissions");
    }
}
