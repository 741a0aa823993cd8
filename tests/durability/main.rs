//! What survives crashes, power loss, damage, full disks and upgrades, and what backups restore.

mod backup;
mod bank;
mod blobs;
mod crash;
mod crash_types;
mod damage;
mod damaged_files;
mod disk_bound;
mod disks;
mod eviction;
mod full_disk;
mod long_strings;
mod lost_directory;
mod many_files;
mod power_loss;
mod reclaimed_bytes;
mod reclaimed_space;
mod releases;
mod restart;
mod surface;
