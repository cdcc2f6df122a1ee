//! Tests with real mounts of a real cluster: what programs see, what other mounts see, and what remains after
//! a crash.
//!
//! `docs/reference/consistency.md` says what mounts guarantee; each file here tries to break a part of it.
//! The tests need root and `/dev/fuse`; without them they say so and pass. `POHMELFS_STEPS=10000` makes the
//! random tests longer.
//! Holds: no test asserts how long something takes.

mod access_times;
mod aio;
mod bad_input;
mod bound_keys;
mod caches;
mod callers;
mod capabilities;
mod coherent_pages;
mod consumers;
mod copies;
mod crash;
mod csi;
mod database_limits;
mod dir_cookies;
mod exact_data;
mod fences;
mod helper;
mod hung;
mod kernel_calls;
mod kernel_names;
mod kernel_pages;
mod lapses;
mod like_a_disk;
mod listing;
mod lock_crowd;
mod lock_model;
mod locks;
mod long_names;
mod mapped_limits;
mod mappings;
mod notify;
mod one_filesystem;
mod outage;
mod overlay;
mod page_model;
mod posix;
mod programs;
mod races;
mod random_io;
mod record_lock;
mod replace;
mod seen;
mod self_service;
mod small_syncs;
mod snapshots;
mod space;
mod starved;
mod steady_reader;
mod still_files;
mod syncs;
mod tour;
mod two_mounts;
mod unmounts;
mod unnamed;
mod write_back;
mod write_times;
