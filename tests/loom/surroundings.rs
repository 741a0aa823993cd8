//! The names that `published.rs` and `pool.rs` take from elsewhere. Their crates would have to be built again, RocksDB included, and no
//! model depends on what they do.

pub mod slot {
    #[derive(Clone, Copy)]
    pub struct ShardId(pub u16);
    #[derive(Clone, Copy, PartialEq)]
    pub struct TableId(pub u32);
}

pub mod binlog {
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct Lsn(pub u64);

    impl Lsn {
        pub const ZERO: Lsn = Lsn(0);
    }
}

pub mod clock {
    pub fn boot_ms() -> u64 {
        unreachable!("no model has a lease")
    }
}

pub mod disks {
    pub struct Disks;

    impl Disks {
        pub fn single(_: &std::path::Path, _: &str, _: u16) -> Disks {
            Disks
        }
    }
}

pub mod damage {
    #[derive(Default)]
    pub struct SharedDamage {}
}

pub mod disk_use {
    pub struct DiskUse;

    impl DiskUse {
        pub fn new(_: u16) -> DiskUse {
            DiskUse
        }
    }
}

pub mod incomplete {
    #[derive(Default)]
    pub struct SharedIncomplete {}
    #[derive(Default)]
    pub struct SharedSlots {}
}

pub mod shard {
    pub mod state {
        #[derive(Clone, Copy)]
        pub enum AcceptedWrites {
            Everything,
            Deletions,
            Nothing,
        }

        pub struct Shard {
            pub id: haypile_base::slot::ShardId,
        }

        impl Shard {
            pub fn accepted_writes(&self) -> AcceptedWrites {
                AcceptedWrites::Everything
            }

            pub fn takes_only_deletions(&self) -> bool {
                false
            }
        }
    }
}

pub mod affinity {
    pub fn pin_current_thread(_: &[usize]) -> std::io::Result<()> {
        unreachable!("no model pins a thread")
    }
}

pub mod priority {
    pub fn give_way(_: i32) {}
}
