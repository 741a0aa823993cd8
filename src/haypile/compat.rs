//! The paths that the library has had in any release, such as `haypile::store` and `haypile::replica`.
//!
//! Programs that use them keep compiling; `tests/library/signatures.rs` checks that. Nothing in haypile may use them. Each
//! item is named, and no module of another crate, so that what crates share from now on is not exported.
//!
//! The earlier names of methods cannot be aliases, so they are in `deprecated.rs` of each crate. Rust warns about a
//! deprecated type alias, but not about a deprecated `use`, which enums and tuple structs need.

#![allow(deprecated, reason = "these aliases are the deprecated items")]
#![allow(clippy::module_inception, reason = "the paths are released")]

pub use crate::tools::backup;
pub use crate::tools::capture;
pub use crate::tools::check;
#[deprecated]
pub use crate::tools::migrate as transfer;
#[deprecated]
pub use crate::tools::migrate::cluster_import as takeover;
pub use crate::tools::top;
pub use crate::tools::tune;

pub mod acl {
    pub use haypile_commands::acl::{Denied, Refused, User, Users};

    pub mod users {
        pub use haypile_base::user_names::{DEFAULT, LIMITED};
        pub use haypile_commands::acl::users::{NamedTable, Users, change, must_log_in, now, try_change};
    }

    pub mod absent {
        pub use haypile_commands::acl::absent::{feature_of, has_subcommands, is_category, is_command};
    }

    pub mod commands {
        pub use haypile_commands::acl::commands::{
            Access, CATEGORIES, Command, all, called, category, know, named,
        };
    }

    pub mod databases {
        pub use haypile_commands::acl::databases::Databases;
    }

    pub mod key_use {
        pub use haypile_commands::acl::key_use::{by_options, listed_commands, of, of_call};
    }

    pub mod log {
        pub use haypile_commands::acl::log::{
            Entry, Event, Reason, clear, newest, note, refused, set_length_max,
        };
    }

    pub mod selector {
        pub use haypile_commands::acl::selector::{Checked, Denied, KeyPattern, Refused, Selector};
    }

    pub mod user {
        pub use haypile_commands::acl::user::{User, WrongRule, has_blanks, join_selectors};
    }
}

pub mod archive {
    pub use haypile_replication::archive::{
        ArchivedShard, BASE_ON_DISK, Downloads, Ranges, ShardCopy, UNFINISHED, is_download, remove_downloads,
        sending, staging,
    };

    pub mod fetch {
        pub use haypile_replication::archive::fetch::{Archive, Moment, RestorePoint, shown};
        #[deprecated = "renamed to `RestorePoint`"]
        pub type Chosen = haypile_replication::archive::fetch::RestorePoint;
    }

    #[deprecated = "moved to `haypile_replication::archive::location`"]
    pub mod place {
        pub use haypile_replication::archive::location::{Location, Retrying, Sink, is_remote};
        #[deprecated = "renamed to `Location`"]
        pub type Place = haypile_replication::archive::location::Location;
    }

    pub mod ship {
        #[deprecated]
        pub use haypile_replication::archive::ship::ArchiveRequest as ArchiveAsk;
        #[deprecated]
        pub use haypile_replication::archive::ship::ArchiveRequests as ArchiveAsks;
        pub use haypile_replication::archive::ship::{
            ArchiveRequest, ArchiveRequests, Shipper, Shipping, close,
        };
    }

    pub mod status {
        #[deprecated]
        pub use haypile_replication::archive::status::Activity as Part;
        pub use haypile_replication::archive::status::{Activity, ArchiveStatus, Archived};
    }

    pub mod location {
        pub use haypile_replication::archive::location::{Location, Retrying, Sink, is_remote};
    }

    pub mod salvaged {
        pub use haypile_replication::archive::salvaged::{mark, read};
    }

    pub mod scratch {
        pub use haypile_replication::archive::scratch::{MARK, Scratch, remove_on_signals};
    }
}

pub mod binlog {
    pub use haypile_base::term::TERM_CHANCE_BITS;
    #[deprecated]
    pub use haypile_storage::binlog::epoch_term as office_term;
    pub use haypile_storage::binlog::{
        Cut, Disk, DiskFile, Examined, FooterLine, FrameMeta, Group, LogError, LogFiles, LogOptions, Lsn,
        Participant, Reader, RealDisk, Record, Recovered, Replay, ReserveDone, ReserveJob, Resume, Retention,
        Segment, SyncDone, SyncJob, Touch, Txn, Writer, Written, begin_anew, epoch_term, examine, footers,
        make_durable, next_term, open, renewed_term, segments, verify_segment,
    };

    pub mod growing {
        pub use haypile_storage::binlog::growing::{GrowingSegment, Piece};
        #[deprecated = "renamed to `GrowingSegment`"]
        pub type Growing = haypile_storage::binlog::growing::GrowingSegment;
    }

    pub mod disk {
        pub use haypile_storage::binlog::disk::{Disk, DiskFile, RealDisk};
    }

    pub mod extract {
        pub use haypile_storage::binlog::extract::{
            BySegment, Ended, Found, Participation, end_at, find, last_before, link, participant_after,
            participant_before, touched_slot,
        };
    }

    pub mod frame {
        pub use haypile_storage::binlog::frame::{FrameMeta, Participant, Touch, Txn};
    }

    pub mod reader {
        pub use haypile_storage::binlog::reader::{Reader, Segment, footers, header_at, segments};
    }

    pub mod recover {
        pub use haypile_storage::binlog::recover::{
            Cut, Examined, Recovered, Replay, begin_anew, examine, open,
        };
    }

    pub mod salvage {
        pub use haypile_storage::binlog::salvage::{Found, NewLog, finish_install, read};
    }

    pub mod segment {
        pub use haypile_storage::binlog::segment::{
            Begun, Footer, FooterLine, HEADER_BYTES, SegmentHeader, first_of, list_segments, segment_path,
        };
    }

    pub mod sim {
        pub use haypile_storage::binlog::sim::SimDisk;
    }

    pub mod spare {
        pub use haypile_storage::binlog::spare::{ReserveDone, ReserveJob, SyncDone, SyncJob};
    }

    pub mod writer {
        pub use haypile_storage::binlog::writer::{Group, Retention, Writer, Written};

        pub mod relocate {
            pub use haypile_storage::binlog::writer::relocate::{LogFiles, files, hold, resume, resume_in};
        }
    }
}

pub mod checkpoint {
    pub use haypile_storage::checkpoint::{
        BackupDir, Gathered, Stage, StagedShard, Verified, finish, finish_in_place, is_of_backup,
        is_settings_file, remove_backups, settings_files, tidy, verify_data_file,
    };
    #[deprecated = "renamed to `BackupDir`"]
    pub type Place = haypile_storage::checkpoint::BackupDir;

    pub mod manifest {
        pub use haypile_storage::checkpoint::manifest::{Entry, Manifest, NAME, NodeIdentity, files_below};
        #[deprecated = "renamed to `NodeIdentity`"]
        pub type Settled = haypile_storage::checkpoint::manifest::NodeIdentity;
    }

    pub mod status {
        pub use haypile_storage::checkpoint::status::{LastSave, Saves};
    }
}

pub mod cluster {
    pub use haypile_cluster::cli::is_confirmed;
    #[deprecated]
    pub use haypile_cluster::entries::NODE_WITH_DATA as BROUGHT;
    pub use haypile_cluster::entries::{
        CLUSTER, EPOCH, EVENTS, Entry, LEADER, MAP, NODES, REPORTS, SILENT, SPACES, TABLE, Table, entries,
        from_json, silent, time_shown, to_json,
    };
    #[deprecated = "renamed to `ClusterArgs`"]
    pub type Named = haypile_cluster::cli::ClusterArgs;
    #[deprecated]
    pub use haypile_cluster::entries::PLACEMENT_REQUESTS as WISHES;
    #[deprecated]
    pub use haypile_cluster::messages::ClusterRequest as Question;
    #[deprecated]
    pub use haypile_cluster::messages::ClusterResponse as Reply;

    pub mod change {
        pub use haypile_cluster::change::{
            Event, EventLog, MapRevision, describe, events, next_epoch, write,
        };
        #[deprecated = "renamed to `MapRevision`"]
        pub type Before = haypile_cluster::change::MapRevision;
        #[deprecated]
        pub use haypile_cluster::change::EventLog as Noted;
        #[deprecated]
        pub use haypile_cluster::change::describe as told;
    }

    #[deprecated = "moved to `haypile_cluster::inventory`"]
    pub mod known {
        pub use haypile_cluster::inventory::{Inventory, missing};
        #[deprecated = "renamed to `Inventory`"]
        pub type Known = haypile_cluster::inventory::Inventory;
    }

    pub mod map {
        pub use haypile_cluster::map::{
            AddedTable, ChangedGroups, FIRST, Map, NodeLocation, ReplicaGroup, Restore, UnknownFields,
            nodes_for,
        };
        #[deprecated = "renamed to `AddedTable`"]
        pub type Added = haypile_cluster::map::AddedTable;
        #[deprecated]
        pub use haypile_cluster::map::ChangedGroups as Changed;
        #[deprecated = "renamed to `NodeLocation`"]
        pub type Home = haypile_cluster::map::NodeLocation;
        #[deprecated = "renamed to `ReplicaGroup`"]
        pub type Office = haypile_cluster::map::ReplicaGroup;
        #[deprecated]
        pub use haypile_cluster::map::UnknownFields as Others;

        pub mod all_as_text {
            pub use haypile_cluster::map::all_as_text::{deserialize, serialize};
        }

        pub mod as_text {
            pub use haypile_cluster::map::as_text::{deserialize, serialize};
        }
    }

    pub mod member {
        pub use haypile_cluster::member::{Disk, Heartbeat, LEASE_GRANT_MS, Member, VoteRequest};
        #[deprecated = "renamed to `Heartbeat`"]
        pub type Beat = haypile_cluster::member::Heartbeat;
        #[deprecated = "renamed to `VoteRequest`"]
        pub type Call = haypile_cluster::member::VoteRequest;
        #[deprecated]
        pub use haypile_cluster::member::LEASE_GRANT_MS as WORD_MS;
    }

    pub mod operate {
        pub use haypile_cluster::subcommands::operate::{
            Drain, Move, OrderOptions, Rebalance, Replace, drain, move_slots, rebalance, replace, show_events,
        };
        #[deprecated = "renamed to `OrderOptions`"]
        pub type How = haypile_cluster::subcommands::operate::OrderOptions;
    }

    pub mod overview {
        pub use haypile_cluster::overview::{
            Arriving, ClientsRequest, Overview, Report, SeenNode, SharedOverview,
        };
        #[deprecated = "renamed to `SeenNode`"]
        pub type Seen = haypile_cluster::overview::SeenNode;
        #[deprecated]
        pub use haypile_cluster::overview::SharedOverview as Shown;
    }

    pub mod placement {
        #[deprecated]
        pub use haypile_cluster::placement::NodeLoads as Places;
        #[deprecated]
        pub use haypile_cluster::placement::NodeState as State;
        #[deprecated]
        pub use haypile_cluster::placement::SlotPlan as Row;
        pub use haypile_cluster::placement::{Node, NodeLoads, NodeState, SlotPlan};
    }

    pub mod roles {
        #[deprecated]
        pub use haypile_cluster::roles::LocalNode as Standing;
        pub use haypile_cluster::roles::LocalNode;
    }

    pub mod table {
        #[deprecated]
        pub use haypile_cluster::subcommands::table::TableCommand as What;
        pub use haypile_cluster::subcommands::table::{TableCommand, run};
    }

    #[deprecated = "moved to `haypile_cluster::requests`"]
    pub mod wishes {
        pub use haypile_cluster::requests::{Move, PlacementRequests};
        #[deprecated = "renamed to `PlacementRequests`"]
        pub type Wishes = haypile_cluster::requests::PlacementRequests;
    }

    pub mod audit {
        pub use haypile_cluster::audit::append;
    }

    pub mod backups {
        pub use haypile_cluster::backups::{Description, Job, Kind, Lock, SavedTable, Settings, Status};
    }

    pub mod balance {
        pub use haypile_cluster::balance::{
            ANNOUNCEMENTS, Announcement, BALANCE, Balancer, Delays, Due, History, Progress, Scope,
        };
    }

    pub mod cli {
        pub use haypile_cluster::cli::{ClusterArgs, EtcdLogin, is_confirmed};
    }

    pub mod clients {
        pub use haypile_cluster::clients::{Client, NodeClients, most_active};
    }

    pub mod copies {
        pub use haypile_cluster::copies::slot_copies;
    }

    pub mod damage {
        pub use haypile_cluster::damage::{DamagedCopies, FINDINGS, Findings};
    }

    pub mod election {
        pub use haypile_cluster::election::{Newest, Vote, accept_loss, begin_with_data, choose, stuck};
    }

    pub mod entries {
        pub use haypile_cluster::entries::{
            CLIENT_PORTS, CLUSTER, EPOCH, EVENTS, Entry, LEADER, MAP, NEW_DEFAULTS, NODE_WITH_DATA, NODES,
            PLACEMENT_REQUESTS, REPORTS, SILENT, SPACES, TABLE, Table, all_take_settings, earlier_members,
            entries, from_json, silent, time_shown, to_json,
        };
    }

    pub mod first_use {
        pub use haypile_cluster::first_use::{NotAdded, add_tables};
    }

    pub mod inventory {
        pub use haypile_cluster::inventory::{Inventory, missing};
    }

    pub mod layout {
        pub use haypile_cluster::layout::{
            RestrictedTables, collector, due, may_move, of_first_table, roles_for_clients,
        };
    }

    pub mod lease {
        pub use haypile_cluster::lease::{LEASE_MS, Lease};
    }

    pub mod membership {
        pub use haypile_cluster::membership::{Alive, due, with_witness_apart};
    }

    pub mod messages {
        pub use haypile_cluster::messages::{ClusterRequest, ClusterResponse};
    }

    pub mod orders {
        pub use haypile_cluster::orders::{
            Event, Order, Proposal, events, give, pin, propose, too_many_silent,
        };
    }

    pub mod plan {
        pub use haypile_cluster::plan::{Plan, Step, plan};
    }

    pub mod presence {
        pub use haypile_cluster::presence::{PRESENCE, PresenceLog, all_events};
    }

    pub mod registry {
        pub use haypile_cluster::registry::{
            Answer, AnyRegistry, ChosenBy, Found, NEW, NO_QUORUM, Registry, VoterChange, keep_alone, open,
            reaches_keys,
        };
    }

    pub mod requests {
        pub use haypile_cluster::requests::{Move, PlacementRequests};
    }

    pub mod shared {

        pub mod messages {
            pub use haypile_cluster::shared::messages::{Request, Response};
        }

        pub mod state {
            pub use haypile_cluster::shared::state::{
                HEAD, Head, NOTIFY, ScriptNumbers, State, Values, decode, encode, is_key,
            };
        }

        pub mod store {
            pub use haypile_cluster::shared::store::{fetch, restore, revision, write};
        }
    }

    pub mod space {
        pub use haypile_cluster::space::{Sizes, Space};
    }

    pub mod stopping {
        pub use haypile_cluster::stopping::obstacle;
    }

    pub mod subcommands {

        pub mod config {
            pub use haypile_cluster::subcommands::config::{ConfigCommand, Words, run};
        }

        pub mod elect {
            pub use haypile_cluster::subcommands::elect::{Options, run};
        }

        pub mod operate {
            pub use haypile_cluster::subcommands::operate::{
                Drain, Move, OrderOptions, Rebalance, Replace, drain, move_slots, rebalance, replace,
                show_events,
            };
        }

        pub mod restore {
            pub use haypile_cluster::subcommands::restore::{Plan, Target};
        }

        pub mod set {
            pub use haypile_cluster::subcommands::set::{Options, run};
        }

        pub mod status {
            pub use haypile_cluster::subcommands::status::run;
        }

        pub mod table {
            pub use haypile_cluster::subcommands::table::{TableCommand, run};
        }

        pub mod users {
            pub use haypile_cluster::subcommands::users::{UsersCommand, run};
        }
    }

    pub mod tolerance {
        pub use haypile_cluster::tolerance::{Tolerance, Tolerances};
    }

    pub mod topology {
        pub use haypile_cluster::topology::Topology;
    }

    pub mod usage {
        pub use haypile_cluster::usage::{OTHER_ERRORS, Usage};
    }

    pub mod view {
        pub use haypile_cluster::view::{Now, Placed, View};
    }

    pub mod voters {
        pub use haypile_cluster::voters::{
            change, chosen_by, describe_drained, describe_empty, entry_text, slots_needing, votes,
        };
    }

    pub mod elect {
        pub use haypile_cluster::subcommands::elect::{Options, run};
    }

    pub mod status {
        pub use haypile_cluster::subcommands::status::run;
    }
}

pub mod config {
    #[deprecated]
    pub use haypile_base::config::InertValues as TakenValues;
    pub use haypile_base::config::{
        BindAddress, Change, ChannelRights, ClientCertificates, ClientMemory, Config, ConfigError,
        Consistency, CpuList, DataDirs, DirectReads, DumpPrefix, EvictionPolicy, FileMode, Format, Fsync,
        Group, HashName, Ignored, InertValues, InstanceMode, IoBackend, Kind, Layout, Loaded, LogFormat,
        LogLevel, OutputLimit, OutputLimits, PARAMS, Param, Password, Rebalance, SortedSetPages, UserLines,
        command_line, failed, get, group_memory_bytes, is_secret, machine_bytes, memory_bytes, parse_bytes,
        read_groups, rewrite, rewrite_file, set,
    };

    pub mod client_limits {
        pub use haypile_base::config::client_limits::{ClientLimits, Tenant};
    }

    pub mod role {
        pub use haypile_base::config::role::{Configured, recall, store};
    }

    pub mod shared {
        pub use haypile_base::config::shared::{Values, is_identity, named, normalized, take};
    }

    pub mod unsynced {
        pub use haypile_base::config::unsynced::{boot_id, may_have_run, note};
    }
}

#[deprecated = "moved to `haypile_engine::shard`"]
pub mod engine {

    pub mod call {
        pub use haypile_engine::shard::call::{Call, ClientId, MultiShardId, OwnedCall};
        #[deprecated = "renamed to `MultiShardId`"]
        pub type GatherId = haypile_engine::shard::call::MultiShardId;
    }

    #[deprecated = "moved to `haypile_engine::shard::changed_keys`"]
    pub mod changed {
        pub use haypile_engine::shard::changed_keys::{CurrentWriter, KeyChanges};
        #[deprecated = "renamed to `KeyChanges`"]
        pub type Changed = haypile_engine::shard::changed_keys::KeyChanges;
        #[deprecated]
        pub use haypile_engine::shard::changed_keys::CurrentWriter as Writer;
    }

    #[deprecated = "moved to `haypile_engine::shard::flush_space`"]
    pub mod flush_room {
        pub use haypile_engine::shard::flush_space::{FlushSpace, SpaceFound};
        #[deprecated = "renamed to `FlushSpace`"]
        pub type FlushRoom = haypile_engine::shard::flush_space::FlushSpace;
        #[deprecated]
        pub use haypile_engine::shard::flush_space::SpaceFound as Room;
    }

    pub mod hot {
        pub use haypile_engine::shard::hot::{
            Hot, KnownRow, NamedElements, PreviousRow, RowName, RowNameRef,
        };
        #[deprecated = "renamed to `PreviousRow`"]
        pub type Before = haypile_engine::shard::hot::PreviousRow;
        #[deprecated]
        pub use haypile_engine::shard::hot::KnownRow as Known;
    }

    pub mod latch {
        #[deprecated]
        pub use haypile_engine::shard::latch::LatchHolder as Holder;
        #[deprecated]
        pub use haypile_engine::shard::latch::LatchRequest as Request;
        #[deprecated]
        pub use haypile_engine::shard::latch::LatchTarget as Names;
        pub use haypile_engine::shard::latch::{LatchHolder, LatchRequest, LatchTarget, Latches, covers};
    }

    #[deprecated = "moved to `haypile_engine::shard::snapshot`"]
    pub mod places {
        pub use haypile_engine::shard::snapshot::{
            FEW_KEYS_MAX, OlderReaders, ReaderGuard, Readers, ShardSnapshot, SlotSnapshot, SnapshotSource,
            element, reader_of, scan,
        };
        #[deprecated = "renamed to `ShardSnapshot`"]
        pub type Lent = haypile_engine::shard::snapshot::ShardSnapshot;
        #[deprecated = "renamed to `SlotSnapshot`"]
        pub type Places = haypile_engine::shard::snapshot::SlotSnapshot;
        #[deprecated]
        pub use haypile_engine::shard::snapshot::ReaderGuard as Reading;
    }

    #[deprecated = "moved to `haypile_engine::shard::write_batch`"]
    pub mod series {
        pub use haypile_engine::shard::write_batch::{EndedBatch, WriteBatch};
        #[deprecated = "renamed to `EndedBatch`"]
        pub type Ended = haypile_engine::shard::write_batch::EndedBatch;
        #[deprecated = "renamed to `WriteBatch`"]
        pub type Series = haypile_engine::shard::write_batch::WriteBatch;
    }

    #[deprecated = "moved to `haypile_engine::shard::state`"]
    pub mod shard {
        #[deprecated]
        pub use haypile_engine::shard::state::AcceptedWrites as Takes;
        pub use haypile_engine::shard::state::{AcceptedWrites, Halted, Ran, Shard};
    }

    #[deprecated = "moved to `haypile_engine::shard::tagged_keys`"]
    pub mod tagged {
        #[deprecated]
        pub use haypile_engine::shard::tagged_keys::TaggedKeys as Tagged;
        pub use haypile_engine::shard::tagged_keys::TaggedKeys;
    }

    pub mod view {
        #[deprecated]
        pub use haypile_engine::shard::view::TurnView as View;
        pub use haypile_engine::shard::view::TurnView;
    }

    pub mod changed_keys {
        pub use haypile_engine::shard::changed_keys::{CurrentWriter, KeyChanges};
    }

    pub mod data {
        pub use haypile_engine::shard::data::Data;
    }

    pub mod encoded {
        pub use haypile_engine::shard::encoded::{Encoded, ShardWork, Work, is_large, size_bytes};
    }

    pub mod files_in_memory {
        pub use haypile_engine::shard::files_in_memory::ElementOdds;
    }

    pub mod flush_space {
        pub use haypile_engine::shard::flush_space::{FlushSpace, SpaceFound};
    }

    pub mod garbage {
        pub use haypile_engine::shard::garbage::Garbage;
    }

    pub mod hot_elements {
        pub use haypile_engine::shard::hot_elements::{HotElements, INDEX_TAG, Index};
    }

    pub mod keyset {
        pub use haypile_engine::shard::keyset::KeySet;
    }

    pub mod ready_keys {
        pub use haypile_engine::shard::ready_keys::{Key, Obstacle, ReadyKeys};
    }

    pub mod slot_table {
        pub use haypile_engine::shard::slot_table::{NONE, SlotState, SlotTable, Terms, exchanged};
    }

    pub mod snapshot {
        pub use haypile_engine::shard::snapshot::{
            FEW_KEYS_MAX, OlderReaders, ReaderGuard, Readers, ShardSnapshot, SlotSnapshot, SnapshotSource,
            element, reader_of, scan,
        };
    }

    pub mod sorted_sets {
        pub use haypile_engine::shard::sorted_sets::{
            PackedSet, SCORE_TAG, SORTED_SET_MAX_BYTES, SORTED_SET_MAX_MEMBERS,
        };
    }

    pub mod stable {
        pub use haypile_engine::shard::stable::{StableLsn, StableLsns};
    }

    pub mod state {
        pub use haypile_engine::shard::state::{AcceptedWrites, Halted, Ran, Shard};
    }

    pub mod tagged_keys {
        pub use haypile_engine::shard::tagged_keys::TaggedKeys;
    }

    pub mod waiters {
        pub use haypile_engine::shard::waiters::{Awaited, Waiters, Woken};
    }

    pub mod watches {
        pub use haypile_engine::shard::watches::{Changes, Watches};
    }

    pub mod watermarks {
        pub use haypile_engine::shard::watermarks::Watermarks;
    }

    pub mod write_batch {
        pub use haypile_engine::shard::write_batch::{EndedBatch, WriteBatch};
    }

    pub mod ready {
        pub use haypile_engine::shard::ready_keys::{Key, Obstacle, ReadyKeys};
    }
}

#[deprecated = "moved to `haypile_replication::to_redis`"]
pub mod feed {

    pub mod changes {
        pub use haypile_replication::to_redis::changes::{Age, Changes, OfVersion, OwnedKey, by_key};
        #[deprecated = "renamed to `OwnedKey`"]
        pub type Unclear = haypile_replication::to_redis::changes::OwnedKey;
    }

    pub mod commands {
        #[deprecated]
        pub use haypile_replication::to_redis::commands::TranslateError as Broken;
        pub use haypile_replication::to_redis::commands::{Record, TranslateError, Translator};
        #[deprecated = "renamed to `Translator`"]
        pub type Feed = haypile_replication::to_redis::commands::Translator;
    }

    #[deprecated = "moved to `haypile_replication::to_redis::rdb_file`"]
    pub mod file {
        pub use haypile_replication::to_redis::rdb_file::{NOTE_WITHOUT_TIMES, NoteLarge, RdbContents};
        #[deprecated = "renamed to `RdbContents`"]
        pub type Contents = haypile_replication::to_redis::rdb_file::RdbContents;
    }

    #[deprecated = "moved to `haypile_replication::to_redis::command_buffer`"]
    pub mod words {
        pub use haypile_replication::to_redis::command_buffer::CommandBuffer;
        #[deprecated = "renamed to `CommandBuffer`"]
        pub type Words = haypile_replication::to_redis::command_buffer::CommandBuffer;
    }

    pub mod command_buffer {
        pub use haypile_replication::to_redis::command_buffer::CommandBuffer;
    }

    pub mod full_value {
        pub use haypile_replication::to_redis::full_value::{write, write_gone};
    }

    pub mod lists {
        pub use haypile_replication::to_redis::lists::Lists;
    }

    pub mod rdb_file {
        pub use haypile_replication::to_redis::rdb_file::{NOTE_WITHOUT_TIMES, NoteLarge, RdbContents};
    }

    pub mod source {
        pub use haypile_replication::to_redis::source::{OneKey, reading};
    }

    pub mod whole {
        pub use haypile_replication::to_redis::full_value::{write, write_gone};
    }
}

#[deprecated = "moved to `haypile_frontend::request`"]
pub mod front {
    pub use haypile_frontend::request::{
        Answer, Called, Ctx, Fold, FrontCommand, FrontHandler, Later, Reported, Run, Then,
    };

    pub mod admin {
        pub use haypile_frontend::admin::{REDIS_VERSION, all};

        pub mod ranges {
            #[deprecated]
            pub use haypile_frontend::admin::ranges::found_reply as told;
            pub use haypile_frontend::admin::ranges::{COMMANDS, found_reply};
        }

        pub mod scripts {
            pub use haypile_frontend::admin::scripts::{
                COMMANDS, FUNCTION_SUBS, SCRIPT_SUBS, declares_writes,
            };
            pub use haypile_frontend::request::Called;
        }

        pub mod acl {
            pub use haypile_frontend::admin::acl::COMMANDS;
        }

        pub mod client {
            pub use haypile_frontend::admin::client::{COMMANDS, Extras, client_line, filter_matches};
        }

        pub mod cluster {
            pub use haypile_frontend::admin::cluster::COMMANDS;
        }

        pub mod command {
            pub use haypile_frontend::admin::command::COMMANDS;
        }

        pub mod command_table {
            pub use haypile_frontend::admin::command_table::{CommandTable, specs};
        }

        pub mod config {
            pub use haypile_frontend::admin::config::{COMMANDS, take_cluster_parameters};
        }

        pub mod connection {
            pub use haypile_frontend::admin::connection::COMMANDS;
        }

        pub mod debug {
            pub use haypile_frontend::admin::debug::COMMANDS;
        }

        pub mod failover {
            pub use haypile_frontend::admin::failover::COMMANDS;
        }

        pub mod info {
            pub use haypile_frontend::admin::info::COMMANDS;
        }

        pub mod keys {
            pub use haypile_frontend::admin::keys::COMMANDS;
        }

        pub mod latency {
            pub use haypile_frontend::admin::latency::COMMANDS;
        }

        pub mod memory {
            pub use haypile_frontend::admin::memory::{COMMANDS, Used};
        }

        pub mod pika {
            pub use haypile_frontend::admin::pika::COMMANDS;
        }

        pub mod process {
            pub use haypile_frontend::admin::process::{
                CpuTime, Heap, cpu_time, heap, peak_bytes, resident_bytes, system, threads, used_bytes,
            };
        }

        pub mod replication {
            pub use haypile_frontend::admin::replication::COMMANDS;
        }

        pub mod server {
            pub use haypile_frontend::admin::server::{COMMANDS, wall_clock};
        }

        pub mod slowlog {
            pub use haypile_frontend::admin::slowlog::COMMANDS;
        }

        pub mod transactions {
            pub use haypile_frontend::admin::transactions::{COMMANDS, forget_watched};
        }

        pub mod client_line {
            pub use haypile_frontend::request::client_line::{
                Extras, client_line, filter_matches, is_selected,
            };
        }
    }

    #[deprecated = "moved to `haypile_frontend::request::multi_shard`"]
    pub mod gather {
        pub use haypile_frontend::request::multi_shard::{
            CoordinatorContext, MultiShardTransaction, Next, own_slots,
        };
        #[deprecated = "renamed to `MultiShardTransaction`"]
        pub type Gather = haypile_frontend::request::multi_shard::MultiShardTransaction;
    }

    #[deprecated = "moved to `haypile_frontend::request::large_command`"]
    pub mod giant {
        pub use haypile_frontend::request::compute::Compute;
        #[deprecated]
        pub use haypile_frontend::request::large_command::is_large_command as is_giant;
        pub use haypile_frontend::request::large_command::{is_large_command, plan};
    }

    #[deprecated = "moved to `haypile_frontend::admin::command_table`"]
    pub mod table {
        pub use haypile_frontend::admin::command_table::{CommandTable, specs};
        pub use haypile_frontend::request::Run;
    }

    pub mod acl_log {
        pub use haypile_frontend::request::acl_log::{
            client, client_in, context, note_command, note_login, note_meant,
        };
    }

    pub mod client_line {
        pub use haypile_frontend::request::client_line::{Extras, client_line, filter_matches, is_selected};
    }

    pub mod compute {
        pub use haypile_frontend::request::compute::Compute;
    }

    pub mod large_command {
        pub use haypile_frontend::request::large_command::{is_large_command, plan};
    }

    pub mod multi_shard {
        pub use haypile_frontend::request::multi_shard::{
            CoordinatorContext, MultiShardTransaction, Next, own_slots,
        };
    }

    pub mod node {
        pub use haypile_frontend::request::node::{CoreAddress, CoreSetup, KeyCount, Node, NodeShared};
    }

    pub mod redact {
        pub use haypile_frontend::request::redact::{HIDDEN, monitor_line, shown};
    }

    pub mod route {
        pub use haypile_frontend::request::route::{Route, route, shard_of};
    }

    pub mod session {
        pub use haypile_frontend::request::session::{Hears, ReplyMode, Session, Written};
    }

    pub mod tracking {
        pub use haypile_frontend::request::tracking::{Keeps, Redirect, Tracking};
    }

    pub mod transaction {
        pub use haypile_frontend::request::transaction::{Queue, Transaction};
    }

    pub mod admission {
        pub use haypile_frontend::admission::{NodeState, admit, may_write, refuses_writes, right_arity};
    }

    pub mod refused {
        pub use haypile_frontend::request::acl_log::{
            client, client_in, context, note_command, note_login, note_meant,
        };
    }

    pub mod words {
        pub use haypile_frontend::request::redact::{HIDDEN, monitor_line, shown};
    }
}

pub mod limits {
    #[deprecated]
    pub use haypile_base::limits::BACKGROUND_JOBS_PER_CORE_MAX as FLUSH_JOBS_PER_CORE_MAX;
    #[deprecated]
    pub use haypile_base::limits::COMMIT_CAPACITY_BYTES as COMMIT_ROOM_BYTES;
    #[deprecated]
    pub use haypile_base::limits::DELETIONS_TO_FLUSH as DELETIONS_TO_SEAL;
    #[deprecated]
    pub use haypile_base::limits::LARGE_COMMANDS_PER_CORE_MAX as GIANTS_PER_CORE_MAX;
    pub use haypile_base::limits::{
        ACL_LOG_NAME_MAX_BYTES, ADMIN_ACCEPT_AGAIN, ADMIN_ANSWER_WAIT, ADMIN_CONNECTION_WAIT,
        ADMIN_CONNECTIONS_MAX, ADMIN_ORDER_MAX_BYTES, ADMIN_ORDER_WAIT, ADMIN_REQUEST_WAIT,
        ADMIN_WRONG_PASSWORDS_LAST, ADMIN_WRONG_PASSWORDS_MAX, AHEAD_MAX_BYTES, ARCHIVE_HEAL_BYTES, ARGS_MAX,
        ARGS_PER_TURN_MAX, AWAITED_KEYS_MAX, BACKGROUND_JOBS_PER_CORE_MAX, BACKUP_LOG_WAIT,
        BLOOM_FILTERS_MAX, BLOOM_HELD_MAX_BYTES, BLOOM_MAX_BYTES, CHECKED_COLLECTION_MAX, CHECKED_PER_FLUSH,
        CLAIM_RETRY_MS, CLIENT_PAUSE_WAIT_MAX_MS, CLIENT_PAUSE_WAIT_MS, CODIS_BATCH_KEYS, CODIS_BULKS,
        CODIS_BULKS_MAX, CODIS_BYTES, CODIS_BYTES_MAX, CODIS_CALL, CODIS_IDLE, CODIS_REPLY_MAX_BYTES,
        CODIS_TAGGED_MAX_BYTES, CODIS_WHOLE_MAX_BYTES, COLD_IN_FLIGHT_PER_CORE_MAX, COLD_RANGE_MAX_BYTES,
        COLD_RANGE_MAX_ELEMENTS, COLD_ROUNDS_MAX, COMMAND_PER_TURN_MAX_BYTES, COMMIT_CAPACITY_BYTES,
        COMMIT_OPS_MAX, COMMIT_PIECE_BYTES, COMMIT_PIECE_OPS, COMPACTION_NICE, CONSOLE_CLIENTS_MAX,
        CONSOLE_CLIENTS_WAIT, CONSOLE_ERROR_KIND_MAX_BYTES, CONSOLE_ERROR_KINDS_MAX, CONSOLE_HISTORY_EVERY,
        CONSOLE_HISTORY_LASTS, CONSOLE_NAME_MAX_CHARS, COPIED_FILE_BYTES, COPY_HOLD_UP_MAX, COPY_JOIN_WITHIN,
        COPY_NICE, COUNT_KEYS_EXACTLY_BELOW, DEBUG_SLEEP_MAX, DELETIONS_TO_FLUSH, DROPPED_KEPT_MAX,
        DROPPED_KEPT_MAX_BYTES, EVENTS_UNSENT_MAX_BYTES, EXPIRE_BATCH, EXPIRE_LIMIT_LASTS_MS,
        EXPIRE_READ_BATCH, FETCHED_PER_TURN_MAX_BYTES, FLUSH_NICE, FORWARD_LINKS_MAX, FORWARD_PATIENCE,
        FORWARD_PAUSE_MS, FORWARD_REPLACED_MS, FORWARD_SILENCE, FORWARD_SPARE_IDLE_MS,
        FORWARD_SPARE_LINKS_MAX, FORWARD_WAIT_MS, FORWARD_WATCH_LINKS_MAX, FORWARDED_PER_LINK_MAX,
        FREED_VALUES_MAX, GARBAGE_MIN_ELEMENTS, GARBAGE_MIN_STRING_BYTES, GARBAGE_NAME_MAX_BYTES,
        GARBAGE_RANGES_MAX, HALF_CLOSE_WITHIN_MS, INDEX_MAX_ENTRIES, INLINE_MAX_BYTES, INPUT_KEEP_BYTES,
        INPUT_PAUSE_BYTES, INPUT_RESERVE_BYTES, JSON_DEPTH_MAX, JSON_FILTER_DEPTH_MAX, JSON_MATCHES_MAX,
        JSON_PATH_MAX_BYTES, JSON_PATH_SEGMENTS_MAX, JSON_REGEX_CLASSES_MAX, JSON_REGEX_COMPILED_MAX_BYTES,
        JSON_REGEX_MAX_BYTES, JSON_SEARCH_BYTES, JSON_SEARCH_MAX_BYTES, JSON_SEARCH_PER_BYTE,
        KEY_NAME_MAX_BYTES, KEYS_IN_SLOT_MAX, KEYS_REPLY_MAX_BYTES, LANE_CAPACITY,
        LARGE_COMMANDS_PER_CORE_MAX, LIBRARY_LOAD_MAX, LOG_TURN_MAX_BYTES, LONG_REPLIES_PER_CORE_MAX,
        LONG_REPLY_NICE, LONG_REPLY_PART_ENTRIES, LONG_REPLY_PARTS_MAX, LOOK_AHEAD_BYTES,
        LOOK_AHEAD_COMMANDS, LOST_SLOTS_REPLICAS_MAX, MEMORY_BUDGET_MIN_BYTES, MEMTABLE_FLUSH_MAX_BYTES,
        MESSAGES_PER_TURN_MAX, MIGRATE_WAIT_MAX, MIGRATES_MAX, MONITOR_LINE_MAX_BYTES, MOVES_PER_SECOND_MAX,
        MemoryBudget, OUTPUT_PAUSE_BYTES, PARSE_PER_TURN_MAX_BYTES, PENDING_REPLIES_PER_CONNECTION_MAX,
        PRESENCE_EVENTS_MAX, PRESENCE_EVENTS_PER_NODE_MAX, RANGE_REPLY_MAX_BYTES, READ_AHEAD_BYTES,
        READ_AHEAD_ENTRIES, READY_KEY_WAIT, READY_KEY_WAITS_MAX, REAPER_QUEUE_MAX,
        RECEIVED_PER_TURN_MAX_BYTES, REDIS_LINE_MAX_BYTES, REDIS_PART_BYTES, REDIS_SKIPPED_KEYS_MAX,
        REDIS_TRANSACTION_HELD_MAX_BYTES, REDIS_WHOLE_MAX_BYTES, RELAYED_BEHIND_MAX_BYTES,
        RELAYED_MESSAGE_MAX_BYTES, RELAYED_WAITING_MAX, REPLICA_ACK_WAIT, REPLICA_ADOPT_BYTES,
        REPLICA_AT_ONCE_RECORDS, REPLICA_BATCH_INTERVAL, REPLICA_BATCH_RECORDS, REPLICA_CHUNK_BYTES,
        REPLICA_CHUNK_ENTRIES, REPLICA_CHUNK_MAX_BYTES, REPLICA_COPY_AHEAD, REPLICA_FRAME_MAX_BYTES,
        REPLICA_HEARTBEAT_MS, REPLICA_LATCHED_FULL_MS, REPLICA_MARK_BYTES, REPLICA_MARKS_MAX,
        REPLICA_MESSAGE_MAX_BYTES, REPLICA_PAUSE_MAX_MS, REPLICA_PAUSE_MIN_MS, REPLICA_READ_AHEAD_BYTES,
        REPLICA_READ_BYTES, REPLICA_RECENT_BYTES, REPLICA_RECORDS_AGAIN, REPLICA_RECORDS_OF_NEW,
        REPLICA_SHARE_MIN_BYTES, REPLICA_SILENCE_MAX_MS, REPLICA_TAKEN_PER_TURN_BYTES, REPLICA_TICK,
        REPLICA_TICK_ALONE, REPLICA_WAITS_MAX, REPLICA_WINDOW_BYTES, REPLICA_WRITES_WAIT,
        REPLY_HELD_MAX_ELEMENTS, REPLY_PATIENCE, REPLY_SHARE_MIN_BYTES, REPORT_PROBE_MS,
        REPORT_REFUSED_RETRY_MS, REPORT_RETRY_MS, REPORT_WAIT_MS, REPORTED_NAMES_MAX, REWIND_ENTRIES_MAX,
        REWIND_KEYS_MAX, REWIND_NAMES_MAX_BYTES, REWIND_SLOT_MAX_BYTES, RUN_MAX_BYTES, RUN_MAX_ENTRIES,
        SCAN_COUNT_MAX, SCAN_POSITIONS_MAX, SCAN_POSITIONS_MAX_BYTES, SCAN_RUNS_MAX,
        SCRIPT_ANSWERS_MAX_BYTES, SCRIPT_KEY_SEARCH_MAX, SCRIPT_LOG_LINES_MAX, SCRIPT_LONG_RUN,
        SCRIPT_MEMORY_MAX_BYTES, SCRIPT_QUESTIONS_MAX, SCRIPT_RUNS_MAX, SCRIPT_SEARCHES_MAX,
        SCRIPT_TRACKED_MAX_BYTES, SCRIPT_TRACKED_RUNS_MAX, SCRIPT_TURN_MAX, SCRIPT_UNDECLARED_KEYS_MAX,
        SCRIPT_UNDECLARED_MAX_BYTES, SCRIPTS_KEPT_MAX, SCRIPTS_MAX_BYTES, SEND_MAX_BYTES, SHARDS_MAX,
        SHARED_CHANGE_WAIT, SHARED_NODE_WAIT, SHARED_PARAMETERS_MAX_BYTES, SHARED_SCRIPTS_MAX,
        SHARED_SCRIPTS_MAX_BYTES, SHARED_SILENT_NODE_WAIT, SHARED_VALUE_MAX_BYTES, SHUTDOWN_WAIT,
        SLOT_AWAITED, SLOT_BLOCKED_WAIT, SLOT_CHANGE_WAIT, SLOT_DIGEST_WAIT, SLOT_DIGESTS_MAX,
        SLOT_FIRST_LINK_WAIT, SLOT_HAND_OVER_BYTES, SLOT_HAND_OVER_WAIT, SLOT_HOLD_PAUSE, SLOT_HOLD_TRIES,
        SLOT_HOLD_WAIT, SLOT_PEER_WAIT, STEPS_PER_TURN_MAX, SUBSCRIPTIONS_PER_CONNECTION_MAX,
        SWEEP_NAMES_MAX, SWEEP_NAMES_MAX_BYTES, TASKS_PER_CORE_MAX, TRACKED_NAMES_PER_CORE_MAX_BYTES,
        TRACKED_PREFIXES_PER_CONNECTION_MAX, TRACKED_READERS_PER_CORE_MAX, TRACKING_LINK_CHECK_MS,
        UNAUTHENTICATED_ARGS_MAX, UNAUTHENTICATED_BULK_MAX_BYTES, UNCONFIRMED_END_MS, UNEVEN_ROUNDS_MAX,
        UNSYNCED_BOOTS_MAX, USER_RULES_MAX, USERS_MAX, VALUE_MAX_BYTES, VALUE_PART_OF_BUDGET,
        WRITTEN_SLOTS_MAX,
    };
    #[deprecated = "renamed to `MemoryBudget`"]
    pub type Ledger = haypile_base::limits::MemoryBudget;
    #[deprecated]
    pub use haypile_base::limits::FLUSH_NICE as SEAL_NICE;
    #[deprecated]
    pub use haypile_base::limits::MEMTABLE_FLUSH_MAX_BYTES as MEMTABLE_SEAL_MAX_BYTES;
    #[deprecated]
    pub use haypile_base::limits::REPLICA_ACK_WAIT as REPLICA_ANSWER;
    #[deprecated]
    pub use haypile_base::limits::REPLICA_BATCH_INTERVAL as REPLICA_GATHER;
    #[deprecated]
    pub use haypile_base::limits::REPLICA_BATCH_RECORDS as REPLICA_TOGETHER;
    #[deprecated]
    pub use haypile_base::limits::REPLICA_HEARTBEAT_MS as REPLICA_BEAT_MS;
    #[deprecated]
    pub use haypile_base::limits::REPLICA_SILENCE_MAX_MS as REPLICA_THERE_MS;
    #[deprecated]
    pub use haypile_base::limits::SCAN_POSITIONS_MAX as SCAN_PLACES_MAX;
    #[deprecated]
    pub use haypile_base::limits::SCAN_POSITIONS_MAX_BYTES as SCAN_PLACES_MAX_BYTES;

    pub mod audit {
        pub use haypile_base::limits::audit::{LOGGED_MAX, RECORDS_MAX, TEXT_MAX, USER_MAX, WRITE_EVERY};
    }

    pub mod clients {
        pub use haypile_base::limits::clients::{BURST_MS, LIMITS_MAX, RECHECK_MS, SHARE_EVERY};
    }

    pub mod cluster_backup {
        pub use haypile_base::limits::cluster_backup::{
            CHUNK_BYTES, CUT_EVERY, CUTS_KEPT_BYTES, CUTS_MAX, IDLE_MAX, NODES_AT_ONCE, STALL_MAX,
            STREAMS_MAX,
        };
    }

    pub mod compare {
        pub use haypile_base::limits::compare::{
            BATCH_BYTES, CATCH_UP_WAIT, HEAL_PAUSE, HOLDS_MS, PAUSE_FACTOR, READ_ATTEMPTS, READERS_MAX,
            SILENCE,
        };
    }

    pub mod distributed {
        pub use haypile_base::limits::distributed::{
            ATTEMPT_MS, BYTES_MAX, CONFLICTS_MAX, DECISION_KEPT_MS, FORGET_AT_ONCE_MAX, FORGET_EVERY_MS,
            IN_DOUBT_SHOWN_MAX, KEYS_MAX, NEW_TABLE_RETRY_MS, NEW_TABLE_WAIT, NON_ATOMIC_LOG_MS, PAGE_BYTES,
            PING_MS, SESSIONS_PER_LINK_MAX, SILENCE_MS, SYNC_AT_ONCE_MS, THREADS,
        };
    }

    pub mod hot_keys {
        pub use haypile_base::limits::hot_keys::{
            CONSOLE_RECORDING_MS, KEYS_PER_COMMAND_MAX, NAME_MAX_BYTES, NAMES_MAX, NODE_WAIT,
            RECORDING_MAX_MS, RECORDINGS_MAX, REPORTED_MAX,
        };
    }

    pub mod pacing {
        pub use haypile_base::limits::pacing::{
            ACCOUNTS_MAX, BEHIND_STALLED_MAX_BYTES, BURST_MIN_BYTES, BURST_MS, BUSY_BYTES, BUSY_WITHIN_MS,
            DEBT_MAX_MS, KEPT_ROWS_MAX, OVERDUE_MS, RESERVE_LASTS_MS, RESERVE_MAX_BYTES, RESERVE_MIN_BYTES,
            RESUMED_PER_TURN_MAX_BYTES, SLICE_STEP_NANOS, SLICE_STEPS, SMALL_REQUEST_BYTES,
        };
    }
}

pub mod metrics {
    pub use haypile_base::metrics::{CoreReport, CoreStats, CoreTimes, LookUps, Tracked, TurnStage};

    pub mod latency {
        pub use haypile_base::metrics::latency::{Event, EventHistory, Events, Sample};
        #[deprecated = "renamed to `EventHistory`"]
        pub type Series = haypile_base::metrics::latency::EventHistory;
    }

    pub mod slow {
        pub use haypile_base::metrics::slow::{
            Cause, CommandLog, LoggedArgs, SlowEntry, SlowLog, Stage, request_bytes,
        };
        #[deprecated = "renamed to `LoggedArgs`"]
        pub type Words = haypile_base::metrics::slow::LoggedArgs;
    }

    pub mod commands {
        pub use haypile_base::metrics::commands::{
            CommandNames, CommandStat, CommandStats, command_of, full_name,
        };
    }

    pub mod errors {
        pub use haypile_base::metrics::errors::ErrorCounts;
    }

    pub mod micros {
        pub use haypile_base::metrics::micros::Micros;
    }

    pub mod ranking {
        pub use haypile_base::metrics::ranking::{List, Name, Ranking, Rankings};
    }

    pub mod recording {
        pub use haypile_base::metrics::recording::{
            Cost, Meter, Recorder, Recording, Sender, Subject, Totals, UsedKeys,
        };
    }

    pub mod shard {
        pub use haypile_base::metrics::shard::{FileStats, GarbageStats, LogCounters, ShardStats};
    }
}

#[deprecated = "moved to `haypile_base::util::hit_rate`"]
pub mod odds {
    pub use haypile_base::util::hit_rate::HitRateEstimate;
    #[deprecated = "renamed to `HitRateEstimate`"]
    pub type CacheOdds = haypile_base::util::hit_rate::HitRateEstimate;
}

pub mod peer {
    pub use haypile_io::peer::{CONNECT_WAIT, Line, PeerNode, is_own_address};

    pub mod client {
        #[deprecated]
        pub use dial::decode::Reply as Value;
        pub use haypile_io::peer::client::Client;
    }
}

pub mod program {
    pub use haypile_commands::program::{
        BEYOND, BEYOND_OR_AGAIN, DISTRIBUTED, OwnArgs, is_beyond, know_others, may_distribute, may_run_again,
        runs_script, shown, within,
    };

    #[deprecated = "moved to `haypile_commands::program::server_queries`"]
    pub mod asked {
        #[deprecated]
        pub use haypile_commands::program::server_queries::KnownAnswers as Known;
        pub use haypile_commands::program::server_queries::{
            KnownAnswers, add_answer, answer, command, has_asked,
        };
    }

    pub mod block {
        pub use haypile_commands::program::block::{
            Block, MOVES, Mark, NOT_HERE, WatchedKey, changes_tables, commands, has_scripts,
            has_watched_keys, table_of_script, whole_tables,
        };
    }

    pub mod caller {
        pub use haypile_commands::program::caller::Caller;
    }

    pub mod host {
        pub use haypile_commands::program::host::{Named, TxHost};
    }

    pub mod reads {
        pub use haypile_commands::program::reads::{add, check};
    }

    pub mod registry {
        pub use haypile_commands::program::registry::{
            Running, add_script, all_busy, all_running, any_running, change_libraries, count_scripts,
            end_scripts, forget_scripts, keep_libraries_in, know_audience, libraries, receivers, running,
            script, script_of,
        };
    }

    pub mod script {
        pub use haypile_commands::program::script::{
            HEAD, Kind, PROGRAMS, ScriptCall, as_sent, declares_writes, keep_libraries_in, libraries_in,
            load_library, restore_libraries, with_engine,
        };
    }

    pub mod server_queries {
        pub use haypile_commands::program::server_queries::{
            KnownAnswers, add_answer, answer, command, has_asked,
        };
    }
}

pub mod pubsub {
    pub use haypile_commands::pubsub::{Change, Encoded, Space};

    pub mod publishing {
        #[deprecated]
        pub use haypile_commands::pubsub::publishing::QueuedMessage as Gathered;
        pub use haypile_commands::pubsub::publishing::{
            Batch, Delivered, Message, Publishing, QueuedMessage,
        };
    }

    pub mod audience {
        pub use haypile_commands::pubsub::audience::{Audience, Reach};
    }

    pub mod other_nodes {
        pub use haypile_commands::pubsub::other_nodes::{OtherNodes, Subscribers};
    }

    pub mod subscriptions {
        pub use haypile_commands::pubsub::subscriptions::{Counts, Subscriptions};
    }
}

#[deprecated = "moved to `haypile_replication::protocol`"]
pub mod replica {
    pub use haypile_replication::protocol::PROTOCOL;

    pub mod encode {
        pub use haypile_replication::protocol::encode::{Encoder, RowsBuilder, frame_head};
        #[deprecated = "renamed to `RowsBuilder`"]
        pub type Gathering = haypile_replication::protocol::encode::RowsBuilder;
    }

    #[deprecated = "moved to `haypile_replication::protocol::replica`"]
    pub mod follower {
        pub use haypile_replication::protocol::replica::{Action, Event, Replica, Settings};
        #[deprecated = "renamed to `Replica`"]
        pub type Follower = haypile_replication::protocol::replica::Replica;
    }

    #[deprecated = "moved to `haypile_replication::protocol::handshake`"]
    pub mod greeting {
        #[deprecated]
        pub use haypile_replication::protocol::handshake::CaptureMode as Copies;
        #[deprecated]
        pub use haypile_replication::protocol::handshake::Subscriber as Peer;
        pub use haypile_replication::protocol::handshake::{CaptureMode, Extras, RedisPeer, Subscriber};
    }

    #[deprecated = "moved to `haypile_replication::protocol::split`"]
    pub mod portion {
        #[deprecated]
        pub use haypile_replication::protocol::split::SplitError as Unfit;
        pub use haypile_replication::protocol::split::{Split, SplitError, split};
    }

    #[deprecated = "moved to `haypile_replication::from_redis`"]
    pub mod redis {
        pub use haypile_replication::from_redis::{
            Phase, Resume, SharedStatus, Status, StreamPosition, Target, update,
        };

        pub mod commands {
            #[deprecated]
            pub use haypile_replication::from_redis::commands::StreamRequest as Asked;
            pub use haypile_replication::from_redis::commands::{
                Command, Commands, Input, StreamPosition, StreamRequest, Transaction,
            };
        }

        pub mod rdb {
            #[deprecated]
            pub use haypile_replication::from_redis::rdb::ValuePart as Share;
            #[deprecated]
            pub use haypile_replication::from_redis::rdb::is_rdb as is_one;
            pub use haypile_replication::from_redis::rdb::{
                Error, Event, Flaw, Key, Payload, Tokenizer, ValuePart, file_of, is_rdb, readable,
            };
        }

        pub mod replies {
            pub use haypile_replication::from_redis::replies::{Malformed, Replies};
        }

        pub mod restore {
            pub use haypile_replication::from_redis::restore::{IfExists, KeyCommand, commands, is_live};
        }

        pub mod skipped_keys {
            pub use haypile_replication::from_redis::skipped_keys::SkippedKeys;
        }

        pub mod stream {
            pub use haypile_replication::from_redis::stream::{
                Event, Failure, Login, MARK_BYTES, Machine, acknowledge,
            };
        }

        pub mod unsupported {
            pub use haypile_replication::from_redis::unsupported::{
                Listed, Substitute, Unsupported, readable,
            };
        }
    }

    pub mod status {
        pub use haypile_replication::protocol::status::{
            Failover, Link, PrimaryLinkStatus, ReplicaStatus, SharedStatus, SlotCounts, Status,
        };
        #[deprecated = "renamed to `ReplicaStatus`"]
        pub type Follower = haypile_replication::protocol::status::ReplicaStatus;
        #[deprecated = "renamed to `PrimaryLinkStatus`"]
        pub type Following = haypile_replication::protocol::status::PrimaryLinkStatus;
    }

    pub mod wire {
        pub use haypile_base::node_id::NodeId;
        pub use haypile_replication::protocol::wire::{
            INCOMPLETE, Identity, Message, Record, Rows, SlotCounts, Subscribe,
        };
    }

    pub mod decode {
        pub use haypile_replication::protocol::decode::{Decoder, WireError};
    }

    pub mod handshake {
        pub use haypile_replication::protocol::handshake::{CaptureMode, Extras, RedisPeer, Subscriber};
    }

    pub mod history {
        pub use haypile_replication::protocol::history::{
            Diverged, DroppedTail, DroppedTails, Fork, History,
        };
    }

    pub mod incoming {
        pub use haypile_replication::protocol::incoming::Rewound;
    }

    pub mod position {
        pub use haypile_replication::protocol::position::{Position, Positions, SlotName, slot_position};
    }

    pub mod primary {
        pub use haypile_replication::protocol::primary::{
            Action, Event, Lag, LogCheck, LogRecord, Primary, SegmentIndex, SegmentSlot, Settings, Stage,
        };
    }

    pub mod replica {
        pub use haypile_replication::protocol::replica::{Action, Event, Replica, Settings};
    }

    pub mod rewind_keys {
        pub use haypile_replication::protocol::rewind_keys::{ChangedKeys, DifferingKeys, Rewind};
    }

    pub mod split {
        pub use haypile_replication::protocol::split::{Split, SplitError, split};
    }

    pub mod keys {
        pub use haypile_replication::protocol::rewind_keys::{ChangedKeys, DifferingKeys, Rewind};
    }
}

#[deprecated = "moved to `haypile_control::thread`"]
pub mod replicator {
    pub use haypile_control::common::node::NodeInfo;
    pub use haypile_control::thread::Replicator;

    pub mod dropped {
        pub use haypile_control::replica::dropped::{Dropped, HEAD, Log, RECORDS, SavedTails, find};
        #[deprecated = "renamed to `SavedTails`"]
        pub type Kept = haypile_control::replica::dropped::SavedTails;
    }

    #[deprecated = "moved to `haypile_control::primary::replica_list`"]
    pub mod listed {
        pub use haypile_control::primary::replica_list::{
            Left, ReplicaList, boot_id, note_lost, note_stopped, peer, read, remove,
        };
        #[deprecated = "renamed to `ReplicaList`"]
        pub type Listed = haypile_control::primary::replica_list::ReplicaList;
        #[deprecated]
        pub use haypile_control::primary::replica_list::boot_id as boot;
    }

    #[deprecated = "moved to `haypile_control::redis::from_redis`"]
    pub mod redis {
        pub use haypile_control::deprecated::follow;
        pub use haypile_control::redis::from_redis::{
            OWN_DATA, RedisPrimary, SavedResume, has_own_data, is_at, is_unknown, replicate,
        };
        #[deprecated = "renamed to `RedisPrimary`"]
        pub type Following = haypile_control::redis::from_redis::RedisPrimary;
    }

    pub mod sent {
        #[deprecated]
        pub use haypile_control::codis::sent::note_replicating as note_following;
        pub use haypile_control::codis::sent::{note, note_replicating, read, remove, tables};
    }

    pub mod saved_offset {
        pub use haypile_control::replica::saved_offset::{SavedOffset, discard, offset_at, show_at_start};
    }
}

pub mod resp {

    pub mod ends {
        pub use dial::decode::{NoReply, ReplyEnds};
    }

    pub mod stream {
        pub use haypile_base::resp::reply::{LongReply, Shape};
        pub use haypile_base::resp::stream::{Parts, Progress, Refused, Sending, long_reply};
    }

    pub mod args {
        pub use haypile_base::resp::args::{Args, Span};
    }

    pub mod encode {
        pub use haypile_base::resp::encode::{
            Protocol, array_header, bulk, bulk_header, command, double, encode, general, len, map_header,
            set_header,
        };
    }

    pub mod glob {
        pub use haypile_base::resp::glob::{allows, literal_prefix, matches};
    }

    pub mod logged {
        pub use haypile_base::resp::logged::{LoggedArgs, bulk_len, header_len, request_bytes};
    }

    pub mod number {
        pub use haypile_base::resp::number::{
            Finite, LongDouble, add_float, format_i64, parse_bound, parse_f64, parse_i64, parse_long_double,
        };
    }

    pub mod parse {
        pub use haypile_base::resp::parse::{ParseLimits, Parser, ProtocolError, short_command, split_line};
    }

    pub mod pipeline {
        pub use haypile_base::resp::pipeline::Pipeline;
    }

    pub mod reply {
        pub use haypile_base::resp::reply::{Blocked, LongReply, Reply, Shape};
    }

    pub mod testing {
        pub use haypile_base::resp::testing::{Words, show};
    }
}

pub mod runtime {

    pub mod executor {
        #[deprecated]
        pub use haypile_io::runtime::executor::HostProblem as Lack;
        pub use haypile_io::runtime::executor::{
            HostProblem, check_host, check_locked_memory, confine_thread, cpus, locked_bytes, once_freed,
            release_thread, spawn_core,
        };
    }

    pub mod supervisor {
        #[deprecated]
        pub use haypile_io::runtime::supervisor::notify as tell;
        pub use haypile_io::runtime::supervisor::{READY, STOPPING, notify};
    }

    pub mod code {
        pub use haypile_io::runtime::code_lock::lock;
    }

    pub mod alarm {
        pub use haypile_io::runtime::alarm::Alarm;
    }

    pub mod code_lock {
        pub use haypile_io::runtime::code_lock::lock;
    }

    pub mod disk_ring {
        pub use haypile_io::runtime::disk_ring::{Bypass, DiskRing, Read, Returned};
    }

    pub mod doorbell {
        pub use haypile_io::runtime::doorbell::Doorbell;
    }

    pub mod heap {
        pub use haypile_io::runtime::heap::purge;
    }

    pub mod lanes {
        pub use haypile_io::runtime::lanes::{Lanes, Mesh};
    }

    pub mod pool {
        pub use haypile_io::runtime::pool::{ByHand, Job, Pool, PoolHandle};
    }

    pub mod priority {
        pub use haypile_io::runtime::priority::{give_way, wake_promptly};
    }

    pub mod reaper {
        pub use haypile_io::runtime::reaper::{WORTH_BYTES, free, free_buffer, start};
    }

    pub mod ring {
        pub use haypile_io::runtime::ring::{
            Backend, ListenerId, RecvBuf, RingEvent, RingLimits, RingStats, SendQueue, SocketId, SocketRing,
        };
    }

    pub mod sleeper {
        pub use haypile_io::runtime::sleeper::Sleeper;
    }
}

#[deprecated = "moved to `haypile_engine::scheduler`"]
pub mod shard {

    #[deprecated = "moved to `haypile_engine::scheduler::prefetch`"]
    pub mod ahead {
        #[deprecated]
        pub use haypile_engine::scheduler::prefetch::Prefetch as Ahead;
        pub use haypile_engine::scheduler::prefetch::{Prefetch, is_worth_it, touch_effects};
    }

    #[deprecated = "moved to `haypile_engine::scheduler::multi_shard_commits`"]
    pub mod commits {
        #[deprecated]
        pub use haypile_engine::scheduler::multi_shard_commits::send_ready_participant_records as send_ready_parts;
        pub use haypile_engine::scheduler::multi_shard_commits::{
            done, participant_done, refuse_late, resume, send_ready_participant_records, take,
        };
    }

    pub mod context {
        pub use haypile_engine::scheduler::context::{Context, CoreSettings, ExpireLimit, response_result};
        #[deprecated = "renamed to `CoreSettings`"]
        pub type Setting = haypile_engine::scheduler::context::CoreSettings;
        #[deprecated]
        pub use haypile_engine::scheduler::context::response_result as told;
    }

    #[deprecated = "moved to `haypile_engine::scheduler::replication`"]
    pub mod follow {
        pub use haypile_engine::scheduler::replication::{Appended, ShardReplication};
        #[deprecated = "renamed to `ShardReplication`"]
        pub type Follow = haypile_engine::scheduler::replication::ShardReplication;
    }

    pub mod jobs {
        #[deprecated]
        pub use haypile_engine::scheduler::jobs::JobResult as Done;
        #[deprecated]
        pub use haypile_engine::scheduler::jobs::MaintenanceEvent as Event;
        pub use haypile_engine::scheduler::jobs::{
            Background, CorePools, Job, JobResult, Jobs, MaintenanceEvent, Surveyed,
        };
    }

    #[deprecated = "moved to `haypile_engine::scheduler::messages`"]
    pub mod mesh {
        #[deprecated]
        pub use haypile_engine::scheduler::messages::CodisRequest as CodisAsk;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::CoreRequest as Ask;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::Requester as Asker;
        pub use haypile_engine::scheduler::messages::{
            Answer, Call, Calls, ClientCondition, ClientFilter, ClientId, CodisRequest, Computed,
            CopiedShard, CoreRequest, CoreResponse, FailoverPlan, Fetch, Fetched, KeyMove, KeysToMove,
            LargeCommandPlan, LargeCommandRoute, LinkId, LogEnd, Message, Migration, Monitoring,
            MultiShardId, NodeCommand, OwnedCall, ParticipantWork, PatternDeleteRequest, RangeRequest,
            Ranged, Relocate, Repair, Replicate, Replicated, ReplicationRequest, ReplicationSnapshot,
            Requester, ScanRequest, ShardBatch, ShardWork, SlotPosition, SlotsRequest, Step, StepDone,
            StoreState, TableKeys, TableRates, Tracker, Tracking,
        };
        #[deprecated = "renamed to `MultiShardId`"]
        pub type GatherId = haypile_engine::scheduler::messages::MultiShardId;
        #[deprecated = "renamed to `ReplicationSnapshot`"]
        pub type LentShard = haypile_engine::scheduler::messages::ReplicationSnapshot;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::KeysToMove as Moved;
        #[deprecated = "renamed to `NodeCommand`"]
        pub type Part = haypile_engine::scheduler::messages::NodeCommand;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::LargeCommandRoute as Place;
        #[deprecated = "renamed to `LargeCommandPlan`"]
        pub type Planned = haypile_engine::scheduler::messages::LargeCommandPlan;
        #[deprecated = "renamed to `ShardBatch`"]
        pub type Portion = haypile_engine::scheduler::messages::ShardBatch;
        #[deprecated = "renamed to `RangeRequest`"]
        pub type RangeAsk = haypile_engine::scheduler::messages::RangeRequest;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::ReplicationRequest as ReplicationAsk;
        #[deprecated = "renamed to `ScanRequest`"]
        pub type ScanAsk = haypile_engine::scheduler::messages::ScanRequest;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::ParticipantWork as Share;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::SlotsRequest as SlotsAsk;
        #[deprecated = "renamed to `PatternDeleteRequest`"]
        pub type SweepAsk = haypile_engine::scheduler::messages::PatternDeleteRequest;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::CoreResponse as Tell;

        #[deprecated = "moved to `haypile_engine::scheduler::messages::requests`"]
        pub mod asks {
            #[deprecated]
            pub use haypile_engine::scheduler::messages::requests::CodisRequest as CodisAsk;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::requests::CoreRequest as Ask;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::requests::KeysToMove as Moved;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::requests::Requester as Asker;
            pub use haypile_engine::scheduler::messages::requests::{
                ClientCondition, ClientFilter, CodisRequest, CoreRequest, CoreResponse, FailoverPlan,
                KeyMove, KeysToMove, LogEnd, Migration, PatternDeleteRequest, RangeRequest, Ranged,
                ReplicationRequest, Requester, ScanRequest, SlotsRequest, TableKeys, TableRates,
            };
            #[deprecated = "renamed to `RangeRequest`"]
            pub type RangeAsk = haypile_engine::scheduler::messages::requests::RangeRequest;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::requests::ReplicationRequest as ReplicationAsk;
            #[deprecated = "renamed to `ScanRequest`"]
            pub type ScanAsk = haypile_engine::scheduler::messages::requests::ScanRequest;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::requests::SlotsRequest as SlotsAsk;
            #[deprecated = "renamed to `PatternDeleteRequest`"]
            pub type SweepAsk = haypile_engine::scheduler::messages::requests::PatternDeleteRequest;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::requests::CoreResponse as Tell;
        }

        pub mod replication {
            pub use haypile_engine::scheduler::messages::replication::{
                CopiedShard, LinkId, PausedShard, Relocate, Repair, Replicate, Replicated, ReplicatedCommit,
                ReplicationSnapshot, ShardBatch, Share, SlotPosition, StoreState, TransactionNumbers,
            };
            #[deprecated = "renamed to `ReplicationSnapshot`"]
            pub type LentShard = haypile_engine::scheduler::messages::replication::ReplicationSnapshot;
            #[deprecated = "renamed to `ShardBatch`"]
            pub type Portion = haypile_engine::scheduler::messages::replication::ShardBatch;
        }

        #[deprecated = "moved to `haypile_engine::scheduler::messages::multi_shard`"]
        pub mod transactions {
            pub use haypile_engine::scheduler::messages::multi_shard::{
                Computed, Fetch, Fetched, LargeCommandPlan, LargeCommandRoute, NodeCommand, ParticipantWork,
                Step, StepDone,
            };
            #[deprecated = "renamed to `NodeCommand`"]
            pub type Part = haypile_engine::scheduler::messages::multi_shard::NodeCommand;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::multi_shard::LargeCommandRoute as Place;
            #[deprecated = "renamed to `LargeCommandPlan`"]
            pub type Planned = haypile_engine::scheduler::messages::multi_shard::LargeCommandPlan;
            #[deprecated]
            pub use haypile_engine::scheduler::messages::multi_shard::ParticipantWork as Share;
        }

        pub mod waiting {
            #[deprecated]
            pub use haypile_engine::scheduler::messages::waiting::BlockedUpdate as News;
            pub use haypile_engine::scheduler::messages::waiting::{BlockedUpdate, Waiting};
        }

        pub mod calls {
            pub use haypile_engine::scheduler::messages::calls::{Answer, Calls};
        }

        pub mod multi_shard {
            pub use haypile_engine::scheduler::messages::multi_shard::{
                Computed, Fetch, Fetched, LargeCommandPlan, LargeCommandRoute, NodeCommand, ParticipantWork,
                Step, StepDone,
            };
        }

        pub mod requests {
            pub use haypile_engine::scheduler::messages::requests::{
                ClientCondition, ClientFilter, CodisRequest, CoreRequest, CoreResponse, FailoverPlan,
                KeyMove, KeysToMove, LogEnd, Migration, PatternDeleteRequest, RangeRequest, Ranged,
                ReplicationRequest, Requester, ScanRequest, SlotsRequest, TableKeys, TableRates,
            };
        }

        pub mod tracking {
            pub use haypile_engine::scheduler::messages::tracking::{Tracker, Tracking};
        }
    }

    pub mod published {
        #[deprecated]
        pub use haypile_engine::scheduler::published::WAS_REPLICA_FILE as HAS_FOLLOWED;
        pub use haypile_engine::scheduler::published::{Published, WAS_REPLICA_FILE};
    }

    pub mod scan {
        pub use haypile_engine::scheduler::scan::Scans;

        pub mod key_search {
            pub use haypile_engine::scheduler::scan::key_search::{
                Matching, ScanPage, ScanSource, SearchPosition, Stopped, any, count, count_by_kind, keys,
                random, scan_piece, search_matching, sizes, visit, with_tags,
            };
            #[deprecated = "renamed to `ScanPage`"]
            pub type Piece = haypile_engine::scheduler::scan::key_search::ScanPage;
            #[deprecated]
            pub use haypile_engine::scheduler::scan::key_search::SearchPosition as Place;
        }

        pub mod cursor {
            pub use haypile_engine::scheduler::scan::cursor::{Position, Tokens, hash};
        }

        pub mod range {
            pub use haypile_engine::scheduler::scan::range::begin;
        }
    }

    #[deprecated = "moved to `haypile_engine::scheduler::multi_shard_steps`"]
    pub mod steps {
        pub use haypile_engine::scheduler::multi_shard_steps::MultiShardSteps;
        #[deprecated = "renamed to `MultiShardSteps`"]
        pub type Steps = haypile_engine::scheduler::multi_shard_steps::MultiShardSteps;
    }

    #[deprecated = "moved to `haypile_engine::scheduler::pattern_delete`"]
    pub mod sweep {
        pub use haypile_engine::scheduler::pattern_delete::PatternDeletes;
        #[deprecated = "renamed to `PatternDeletes`"]
        pub type Sweeps = haypile_engine::scheduler::pattern_delete::PatternDeletes;
    }

    pub mod tasks {
        pub use haypile_engine::scheduler::tasks::{Finished, Tasks};

        pub mod cold_reads {
            pub use haypile_engine::scheduler::tasks::cold_reads::{
                ColdReadResult, ColdReads, ReadJob, ReadTogether, TaskRead,
            };
            #[deprecated = "renamed to `ColdReadResult`"]
            pub type Found = haypile_engine::scheduler::tasks::cold_reads::ColdReadResult;
        }

        pub mod command_order {
            pub use haypile_engine::scheduler::tasks::command_order::CommandOrder;
        }

        pub mod pool_run {
            pub use haypile_engine::scheduler::tasks::pool_run::{Outcome, PoolRun};
        }

        pub mod postponed {
            pub use haypile_engine::scheduler::tasks::postponed::Postponed;
        }
    }

    #[deprecated = "moved to `haypile_engine::scheduler::maintenance`"]
    pub mod upkeep {
        pub use haypile_engine::scheduler::maintenance::Maintenance;
        #[deprecated = "renamed to `Maintenance`"]
        pub type Upkeep = haypile_engine::scheduler::maintenance::Maintenance;

        #[deprecated = "moved to `haypile_engine::scheduler::maintenance::ingest`"]
        pub mod intake {
            pub use haypile_engine::scheduler::maintenance::ingest::Ingest;
            #[deprecated = "renamed to `Ingest`"]
            pub type Intake = haypile_engine::scheduler::maintenance::ingest::Ingest;
        }

        #[deprecated = "moved to `haypile_engine::scheduler::maintenance::throttle`"]
        pub mod pace {
            pub use haypile_engine::scheduler::maintenance::throttle::Throttle;
            #[deprecated = "renamed to `Throttle`"]
            pub type Pace = haypile_engine::scheduler::maintenance::throttle::Throttle;
        }

        #[deprecated = "moved to `haypile_engine::scheduler::maintenance::flush`"]
        pub mod sealing {
            pub use haypile_engine::scheduler::maintenance::flush::{Flushed, Flusher};
            #[deprecated = "renamed to `Flushed`"]
            pub type Filed = haypile_engine::scheduler::maintenance::flush::Flushed;
            #[deprecated = "renamed to `Flusher`"]
            pub type Sealing = haypile_engine::scheduler::maintenance::flush::Flusher;
        }

        pub mod disk {
            pub use haypile_engine::scheduler::maintenance::disk::DiskSpace;

            pub mod compaction {
                pub use haypile_engine::scheduler::maintenance::disk::compaction::Compaction;
            }

            pub mod data_size {
                pub use haypile_engine::scheduler::maintenance::disk::data_size::{DataSize, DataSizes};
            }

            pub mod eviction {
                pub use haypile_engine::scheduler::maintenance::disk::eviction::Eviction;
            }

            pub mod log_size {}

            pub mod measure {
                pub use haypile_engine::scheduler::maintenance::disk::measure::Measured;
            }
        }

        pub mod due_keys {
            pub use haypile_engine::scheduler::maintenance::due_keys::{DueKey, due, read};
        }

        pub mod expiry {
            pub use haypile_engine::scheduler::maintenance::expiry::Expiry;
        }

        pub mod flush {
            pub use haypile_engine::scheduler::maintenance::flush::{Flushed, Flusher};
        }

        pub mod ingest {
            pub use haypile_engine::scheduler::maintenance::ingest::Ingest;
        }

        pub mod log_jobs {
            pub use haypile_engine::scheduler::maintenance::log_jobs::LogJobs;
        }

        pub mod reclaim {
            pub use haypile_engine::scheduler::maintenance::reclaim::Reclaim;
        }

        pub mod space {
            pub use haypile_engine::scheduler::maintenance::space::{Space, give_back, given_back};
        }

        pub mod throttle {
            pub use haypile_engine::scheduler::maintenance::throttle::Throttle;
        }

        pub mod due {
            pub use haypile_engine::scheduler::maintenance::due_keys::{DueKey, due, read};
        }
    }

    #[deprecated = "moved to `haypile_engine::scheduler::commit_records`"]
    pub mod wholes {
        #[deprecated]
        pub use haypile_engine::scheduler::commit_records::ParticipantRecordWork as PartWork;
        pub use haypile_engine::scheduler::commit_records::{
            CommitRecord, CommitRecords, ParticipantRecordWork,
        };
        #[deprecated = "renamed to `CommitRecord`"]
        pub type Whole = haypile_engine::scheduler::commit_records::CommitRecord;
        #[deprecated = "renamed to `CommitRecords`"]
        pub type Wholes = haypile_engine::scheduler::commit_records::CommitRecords;
    }

    pub mod after_waiters {
        pub use haypile_engine::scheduler::after_waiters::{AfterWaiters, Then};
    }

    pub mod commit_records {
        pub use haypile_engine::scheduler::commit_records::{
            CommitRecord, CommitRecords, ParticipantRecordWork,
        };
    }

    pub mod damage {
        pub use haypile_engine::scheduler::damage::{CopiesReport, DamageReport, ScrubReport, SharedDamage};
    }

    pub mod disk_bound {
        pub use haypile_engine::scheduler::disk_bound::{DiskBound, DiskSettings};
    }

    pub mod disk_use {
        pub use haypile_engine::scheduler::disk_use::{Bounded, DataUse, DiskUse, NodeUsage, Usage};
    }

    pub mod expiry_held {
        pub use haypile_engine::scheduler::expiry_held::ExpiryHeld;
    }

    pub mod failure {
        pub use haypile_engine::scheduler::failure::KEYS_MISSING;
    }

    pub mod held_messages {
        pub use haypile_engine::scheduler::held_messages::HeldMessages;
    }

    pub mod incomplete {
        pub use haypile_engine::scheduler::incomplete::{Incomplete, SharedIncomplete};
    }

    pub mod keyspace_events {
        pub use haypile_engine::scheduler::keyspace_events::{Notice, messages, notice, take_events};
    }

    pub mod large_commits {
        pub use haypile_engine::scheduler::large_commits::{CommitOf, LargeCommit, LargeCommits, Progress};
    }

    pub mod local {
        pub use haypile_engine::scheduler::local::{LocalIndex, LocalShard, LocalShards};
    }

    pub mod maintenance {
        pub use haypile_engine::scheduler::maintenance::Maintenance;

        pub mod disk {
            pub use haypile_engine::scheduler::maintenance::disk::DiskSpace;

            pub mod compaction {
                pub use haypile_engine::scheduler::maintenance::disk::compaction::Compaction;
            }

            pub mod data_size {
                pub use haypile_engine::scheduler::maintenance::disk::data_size::{DataSize, DataSizes};
            }

            pub mod eviction {
                pub use haypile_engine::scheduler::maintenance::disk::eviction::Eviction;
            }

            pub mod log_size {}

            pub mod measure {
                pub use haypile_engine::scheduler::maintenance::disk::measure::Measured;
            }
        }

        pub mod due_keys {
            pub use haypile_engine::scheduler::maintenance::due_keys::{DueKey, due, read};
        }

        pub mod expiry {
            pub use haypile_engine::scheduler::maintenance::expiry::Expiry;
        }

        pub mod flush {
            pub use haypile_engine::scheduler::maintenance::flush::{Flushed, Flusher};
        }

        pub mod ingest {
            pub use haypile_engine::scheduler::maintenance::ingest::Ingest;
        }

        pub mod log_jobs {
            pub use haypile_engine::scheduler::maintenance::log_jobs::LogJobs;
        }

        pub mod reclaim {
            pub use haypile_engine::scheduler::maintenance::reclaim::Reclaim;
        }

        pub mod space {
            pub use haypile_engine::scheduler::maintenance::space::{Space, give_back, given_back};
        }

        pub mod throttle {
            pub use haypile_engine::scheduler::maintenance::throttle::Throttle;
        }
    }

    pub mod messages {
        pub use haypile_engine::scheduler::messages::{
            Answer, Call, Calls, ClientCondition, ClientFilter, ClientId, CodisRequest, Computed,
            CopiedShard, CoreRequest, CoreResponse, FailoverPlan, Fetch, Fetched, KeyMove, KeysToMove,
            LargeCommandPlan, LargeCommandRoute, LinkId, LogEnd, Message, Migration, Monitoring,
            MultiShardId, NodeCommand, OwnedCall, ParticipantWork, PatternDeleteRequest, RangeRequest,
            Ranged, Relocate, Repair, Replicate, Replicated, ReplicationRequest, ReplicationSnapshot,
            Requester, ScanRequest, ShardBatch, ShardWork, SlotPosition, SlotsRequest, Step, StepDone,
            StoreState, TableKeys, TableRates, Tracker, Tracking,
        };

        pub mod calls {
            pub use haypile_engine::scheduler::messages::calls::{Answer, Calls};
        }

        pub mod multi_shard {
            pub use haypile_engine::scheduler::messages::multi_shard::{
                Computed, Fetch, Fetched, LargeCommandPlan, LargeCommandRoute, NodeCommand, ParticipantWork,
                Step, StepDone,
            };
        }

        pub mod replication {
            pub use haypile_engine::scheduler::messages::replication::{
                CopiedShard, LinkId, PausedShard, Relocate, Repair, Replicate, Replicated, ReplicatedCommit,
                ReplicationSnapshot, ShardBatch, Share, SlotPosition, StoreState, TransactionNumbers,
            };
        }

        pub mod requests {
            pub use haypile_engine::scheduler::messages::requests::{
                ClientCondition, ClientFilter, CodisRequest, CoreRequest, CoreResponse, FailoverPlan,
                KeyMove, KeysToMove, LogEnd, Migration, PatternDeleteRequest, RangeRequest, Ranged,
                ReplicationRequest, Requester, ScanRequest, SlotsRequest, TableKeys, TableRates,
            };
        }

        pub mod tracking {
            pub use haypile_engine::scheduler::messages::tracking::{Tracker, Tracking};
        }

        pub mod waiting {
            pub use haypile_engine::scheduler::messages::waiting::{BlockedUpdate, Waiting};
        }
    }

    pub mod multi_shard_commits {
        pub use haypile_engine::scheduler::multi_shard_commits::{
            done, participant_done, refuse_late, resume, send_ready_participant_records, take,
        };
    }

    pub mod multi_shard_steps {
        pub use haypile_engine::scheduler::multi_shard_steps::MultiShardSteps;
    }

    pub mod owner {
        pub use haypile_engine::scheduler::owner::Owner;
    }

    pub mod pattern_delete {
        pub use haypile_engine::scheduler::pattern_delete::PatternDeletes;
    }

    pub mod prefetch {
        pub use haypile_engine::scheduler::prefetch::{Prefetch, is_worth_it, touch_effects};
    }

    pub mod recorders {
        pub use haypile_engine::scheduler::recorders::{Recorders, keys_of};
    }

    pub mod recovery {
        pub use haypile_engine::scheduler::recovery::{
            LogTransactions, Opening, ShardPlan, cut_on_disks, cut_what_depends_on_lost, is_touched,
            open_copy, read_transactions, recover, recover_disks, replay, share_of,
        };

        pub mod salvage {
            pub use haypile_engine::scheduler::recovery::salvage::{Keep, Outcome, sift};
        }
    }

    pub mod replicated_body {
        pub use haypile_engine::scheduler::replicated_body::{NO_SLOT, encode, size_bytes};
    }

    pub mod replication {
        pub use haypile_engine::scheduler::replication::{Appended, ShardReplication};
    }

    pub mod slot_changes {}

    pub mod stats {}

    pub mod tracking {
        pub use haypile_engine::scheduler::tracking::Tracking;
    }

    pub mod turn {}

    pub mod window {
        pub use haypile_engine::scheduler::window::Window;
    }

    pub mod assigned {}

    pub mod figures {}

    pub mod held {
        pub use haypile_engine::scheduler::held_messages::HeldMessages;
    }

    pub mod large {
        pub use haypile_engine::scheduler::large_commits::{CommitOf, LargeCommit, LargeCommits, Progress};
    }

    pub mod notices {
        pub use haypile_engine::scheduler::keyspace_events::{Notice, messages, notice, take_events};
    }

    pub mod open {
        pub use haypile_engine::scheduler::recovery::{
            LogTransactions, Opening, ShardPlan, cut_on_disks, cut_what_depends_on_lost, is_touched,
            open_copy, read_transactions, recover, recover_disks, replay, share_of,
        };

        pub mod salvage {
            pub use haypile_engine::scheduler::recovery::salvage::{Keep, Outcome, sift};
        }
    }
}

#[deprecated = "moved to `haypile_engine::routing`"]
pub mod slots {

    #[deprecated = "moved to `haypile_engine::routing::balance`"]
    pub mod spread {
        #[deprecated]
        pub use haypile_engine::routing::balance::CoreBalance as Spread;
        pub use haypile_engine::routing::balance::CoreBalance;
    }

    pub mod assignment {
        pub use haypile_base::slot::assignment::{Assignment, Peer, Role};
    }

    pub mod access {
        pub use haypile_engine::routing::access::{
            APART, AWAITS_FENCE, Elsewhere, OTHER_SLOT_COUNT, SlotAccess, TABLES_APART, Verdict, apart_in,
            judge,
        };
    }

    pub mod balance {
        pub use haypile_engine::routing::balance::CoreBalance;
    }

    pub mod cluster_view {
        pub use haypile_engine::routing::cluster_view::{
            AnnouncedPort, ClientPorts, ClusterClient, ClusterView, KnownNode, SharedView, SlotRange,
        };
    }

    pub mod files {
        pub use haypile_engine::routing::files::{
            LIST, list_all, path, placement_path, read, read_placement, write, write_placement,
        };
    }

    pub mod placement {
        pub use haypile_engine::routing::placement::{Placement, Run};
    }

    pub mod topology {
        pub use haypile_engine::routing::topology::{LAST_MAP_TICKET, Pause, SlotMap};
    }
}

pub mod store {
    pub use haypile_storage::store::{
        Block, Cached, Closing, ColdRead, CompactJob, Compacted, Content, CopiedFiles, DIRECTORY_FORMAT,
        DeadElements, DeletedJob, Digest, Due, DueScan, Element, ElementKey, ElementParts, ElementRange,
        ElementTrace, ElementWrite, Elements, Entry, EntryParts, EntryRange, EraseJob, Erased, ExpiryEntries,
        ExpiryEntry, FetchedValue, FileError, FileSpace, FlushJob, FlushSizes, Foreign, ForeignFamily,
        ForeignOrder, FrozenMemtable, Generation, GenerationSizes, Guess, IngestJob, Ingested, Inspected,
        Key, KeyName, LiveFiles, Lost, LostRange, Memtable, MemtableFiles, Memtables, NAME_TAG, NameTable,
        NameTables, NeededLog, NextTables, NotIngested, OWN_FILE_BYTES, Piece, Pin, PrepareIngestJob,
        Pressure, Probed, RUN_ROWS, RangeCopy, Reader, ReadersBefore, Repairs, Replaced, Row, RowCounts,
        RowHead, RowItem, RowScan, RunStart, Sample, SampledRow, SharedMemory, SlotCounts, SlotEntry, Step,
        Store, StoreError, StoreHead, StoreOptions, Survey, SurveyedPart, Surveyor, SystemRows,
        TimeIndexPass, Trace, View, Wanted, WriteError, WrittenVersion, element_head, find_sub, has_suspects,
        hash_of, head_of_sub, needed_lsn, prefetch, suspect_file, verify_file,
    };
    #[deprecated = "renamed to `FetchedValue`"]
    pub type Brought = haypile_storage::store::FetchedValue;
    #[deprecated = "renamed to `CopiedFiles`"]
    pub type Files = haypile_storage::store::CopiedFiles;
    #[deprecated = "renamed to `FlushJob`"]
    pub type FilesJob = haypile_storage::store::FlushJob;
    #[deprecated = "renamed to `FrozenMemtable`"]
    pub type Frozen = haypile_storage::store::FrozenMemtable;
    #[deprecated]
    pub use haypile_storage::store::Generation as Incarnation;
    #[deprecated = "renamed to `PrepareIngestJob`"]
    pub type IntakeJob = haypile_storage::store::PrepareIngestJob;
    #[deprecated]
    pub use haypile_base::limits::KEY_NAME_MAX_BYTES as NAME_MAX_BYTES;
    #[deprecated]
    pub use haypile_storage::store::ExpiryEntries as Moments;
    #[deprecated]
    pub use haypile_storage::store::ExpiryEntry as Moment;
    #[deprecated = "renamed to `NotIngested`"]
    pub type NotTaken = haypile_storage::store::NotIngested;
    #[deprecated]
    pub use haypile_storage::store::SystemRows as OwnRows;
    #[deprecated = "renamed to `IngestJob`"]
    pub type TakeJob = haypile_storage::store::IngestJob;
    #[deprecated]
    pub use haypile_storage::store::Ingested as Taken;

    pub mod tx {
        #[deprecated]
        pub use haypile_storage::store::tx::KeyMigration as Moves;
        pub use haypile_storage::store::tx::{
            Change, Effect, EncodedElements, KeyMigration, KeyNames, KeyRef, LastChange, Located, OwnChanges,
            Savepoint, Scope, Sink, Source, Sub, Subs, Tx, Visit, VisitRow, WholeTables, overlaid, sub_of,
        };

        pub mod testing {
            pub use haypile_storage::store::tx::testing::{Memory, scope};
        }
    }

    pub mod effects {
        pub use haypile_storage::store::effects::{
            Adopted, BodyError, BodyReader, BodyWriter, Operation, Origin, Outline, SlotRange, SlotWide,
            append_body, origin, outline,
        };
    }

    pub mod row {
        pub use haypile_storage::store::row::{
            Body, Extra, Form, Kind, LOG_ONLY_TAG, ListEnds, PAGE_HAS_PENDING, PAGE_TAG, ROW_FORMAT, Row,
            RowError, RowHead, STRING_INLINE_MAX_BYTES, STRING_PIECE_BYTES, StreamHead, StreamId, Version,
        };
    }

    pub mod testing {
        pub use haypile_storage::store::testing::{
            MIB, TestStore, compact, compact_range, done, frozen, options, shared, slot_of,
        };
    }

    pub mod transaction_records {
        pub use haypile_storage::store::transaction_records::{
            DECISION, PREPARE, RecordNames, is_record, parse_name,
        };
    }

    pub mod varint {
        pub use haypile_storage::store::varint::{Bad, encoded, put, read, take};
    }
}

pub mod tls {
    pub use dial::cryptography;

    #[deprecated = "moved to `haypile_io::tls::failure_log`"]
    pub mod complaints {
        #[deprecated]
        pub use haypile_io::tls::failure_log::should_log as is_news;
        pub use haypile_io::tls::failure_log::should_log;
    }

    pub mod failure_log {
        pub use haypile_io::tls::failure_log::should_log;
    }

    pub mod rules {
        pub use haypile_io::tls::rules::{TlsRules, to_others, trust};
    }

    pub mod socket {
        pub use haypile_io::tls::socket::Socket;
    }

    pub mod stream {
        pub use haypile_io::tls::stream::Stream;
    }
}

pub mod types {

    pub mod geo {
        pub use haypile_commands::deprecated::degrees_text;
        #[deprecated]
        pub use haypile_commands::types::geo::integer_part as whole;
        pub use haypile_commands::types::geo::{
            Area, LATITUDE_MAX, LONGITUDE_MAX, Position, Shape, distance_text, encloses, integer_part, unit_m,
        };
    }

    pub mod json {
        pub use haypile_commands::types::json::{Document, create, spend};

        pub mod path {
            pub use haypile_commands::deprecated::JsonPath as Path;
            pub use haypile_commands::types::json::path::{Comparison, Filter, Segment, Selector, Term};
        }

        pub mod text {
            pub use haypile_commands::deprecated::are_json_values_equal as are_equal;
            pub use haypile_commands::types::json::text::{
                Child, Layout, Number, Type, children, depth, end_of, put_escaped, quoted, tokens, type_name,
                unescaped, unquoted,
            };
        }

        pub mod cbor {
            pub use haypile_commands::types::json::cbor::to_json;
        }

        pub mod compare {
            pub use haypile_commands::types::json::compare::{Numbers, are_equal, for_lookup, order};
        }

        pub mod edits {
            pub use haypile_commands::types::json::edits::{
                Edit, Edits, TOO_LARGE, fits_at, fits_within, outermost,
            };
        }

        pub mod floats {
            pub use haypile_commands::types::json::floats::Format;
        }

        pub mod parse {
            pub use haypile_commands::types::json::parse::parse;
        }

        pub mod rounds {
            pub use haypile_commands::types::json::rounds::{Numbered, Order};
        }

        pub mod search {
            pub use haypile_commands::types::json::search::{BYTES_PER_STEP, Budget, Match, find};
        }
    }

    pub mod packed {
        pub use haypile_commands::types::packed::{Packed, damaged, put_text};
        #[deprecated]
        pub use haypile_storage::store::varint::encoded as encoded_number;
        #[deprecated]
        pub use haypile_storage::store::varint::put as put_number;
    }

    pub mod value {
        #[deprecated]
        pub use haypile_commands::types::value::PieceLocation as Place;
        pub use haypile_commands::types::value::{
            PieceLocation, Stored, VALUE_INLINE_MAX_BYTES, encode, encode_short, short_len,
        };
    }

    pub mod any {
        pub use haypile_commands::types::any::{
            copy, encoding, export, extend, import, len, longest_name, size_bytes,
        };
    }

    pub mod bits {
        pub use haypile_commands::types::bits::{Edit, Run};
    }

    pub mod bloom {
        pub use haypile_commands::types::bloom::{Bloom, Exported, fits_in_memory, pieces_bytes};

        pub mod header {
            pub use haypile_commands::types::bloom::header::{Hashes, Header, SubFilter, TOO_LARGE};
        }
    }

    pub mod counted {
        pub use haypile_commands::types::counted::{Counted, Found};
    }

    pub mod dump {
        pub use haypile_commands::types::dump::{
            CRC64, Consumer, Crc64Digest, FIELD_EXPIRE_MAX_MS, FOOTER_BYTES, Fields, Group, HashField,
            HashForm, Pending, Reader, Refused, Source, Stream, StreamForm, Templates, VERSION_READ_MAX,
            VERSION_VALKEY, Value, count_nodes, decode, decode_libraries, decode_part, encode, encode_for,
            encode_libraries, footer, header, plain_kind, put_length, put_nodes, put_rest, put_text,
        };

        pub mod extent {
            pub use haypile_commands::types::dump::extent::{
                Part, Reached, Step, Walk, grammar, grammar_in, size,
            };
        }

        pub mod foreign {
            pub use haypile_commands::types::dump::foreign::{
                Skip, Type, behind_metadata, module_name, required_class, type_of,
            };
        }

        pub mod kind {
            pub use haypile_commands::types::dump::kind::{
                ARRAY, HASH, HASH_EXPIRING, HASH_EXPIRING_LISTPACK, HASH_EXPIRING_LISTPACK_RC,
                HASH_EXPIRING_RC, HASH_EXPIRING_VALKEY, HASH_LISTPACK, HASH_REFERRING,
                HASH_REFERRING_LISTPACK, HASH_TEMPLATE, HASH_TEMPLATE_LISTPACK, HASH_ZIPLIST, HASH_ZIPMAP,
                KEY_METADATA, LIST, LIST_ZIPLIST, MODULE, MODULE_2, QUICKLIST_LISTPACKS, QUICKLIST_ZIPLISTS,
                SET, SET_INTSET, SET_LISTPACK, SORTED_SET, SORTED_SET_LISTPACK, SORTED_SET_TEXT,
                SORTED_SET_ZIPLIST, STREAM_1, STREAM_2, STREAM_3, STREAM_4, STREAM_5, STRING,
            };
        }

        pub mod module {
            pub use haypile_commands::types::dump::module::{around_bits, is_known, put_json};
        }
    }

    pub mod hash {
        pub use haypile_commands::types::hash::{FieldExpiry, Hash, VisitField, encoding};
    }

    pub mod hyperloglog {
        pub use haypile_commands::types::hyperloglog::{
            Corrupted, Encoding, HyperLogLog, REGISTERS, Registers, Run,
        };
    }

    pub mod lcs {
        pub use haypile_commands::types::lcs::{Match, len, matches};
    }

    pub mod list {
        pub use haypile_commands::types::list::{
            Difference, Edge, End, ITEM_HEAD_BYTES, List, Remembered, Search, difference, encoding, is_whole,
            items_in,
        };
    }

    pub mod map {
        pub use haypile_commands::types::map::{
            INLINE_MAX, INLINE_MAX_BYTES, Map, spend_looking, spend_reading,
        };
    }

    pub mod name_range {
        pub use haypile_commands::types::name_range::{FirstNames, Found, NameRange};
    }

    pub mod names {
        pub use haypile_commands::types::names::{Named, Names, VisitName, name_of, sub};
    }

    pub mod producers {
        pub use haypile_commands::types::producers::{
            DURATION_MAX_S, IdempotencyHead, MAX_SIZE_MAX, Producer, Producers,
        };
    }

    pub mod set {
        pub use haypile_commands::types::set::{Set, encoding};
    }

    pub mod stream {
        pub use haypile_commands::types::stream::{
            Changed, Consumer, DELIVERIES_MAX, Entry, Group, GroupHead, Groups, Idempotency, Keep,
            NODE_ENTRIES, Pending, PendingRange, References, Stream, Trim, content_id, encoding, is_entry,
            texts,
        };
    }

    pub mod string {
        pub use haypile_commands::types::string::{
            Encoding, copy, create, len, read, read_range, write_bytes, write_range,
        };
    }

    pub mod zset {
        pub use haypile_commands::types::zset::{
            Bound, MemberRange, Places, ScoreRange, Scored, SortedSet, VisitMember, Window, elements_of_page,
            encoding, log_only_subs, pending_page, row_without_pages, stored_score, sub_by_score,
            sub_of_stored, without_pages,
        };
    }
}

#[deprecated = "moved to `haypile_base::util::atomic_file`"]
pub mod whole_file {
    #[deprecated]
    pub use haypile_base::util::atomic_file::keep_reserve as keep_room;
    #[deprecated]
    pub use haypile_base::util::atomic_file::with_reserve as with_room;
    pub use haypile_base::util::atomic_file::{
        beside, directory, final_name, is_full, keep_reserve, link_target, replace, watch, with_reserve,
    };
}

pub mod clock {
    pub use haypile_base::clock::{Clock, Moment, boot_ms, now_ms, steady_after, steady_ms};
}

pub mod error {
    pub use haypile_base::error::{Again, ClientError, Fault, Stop};
}

pub mod keyevent {
    pub use haypile_base::keyevent::{Classes, Event, Note, Publication, Space};
}

pub mod slot {
    pub use haypile_base::slot::{CLUSTER_SLOTS, CoreId, ShardId, Slot, SlotHash, TableId, tag_of};

    pub mod assignment {
        pub use haypile_base::slot::assignment::{Assignment, Peer, Role};
    }

    pub mod copies {
        pub use haypile_base::slot::copies::SlotCopies;
    }

    pub mod set {
        pub use haypile_base::slot::set::{
            NoSlots, SlotSet, TableSlots, add, all, common, count, each, holds, meet, of, parse, parse_all,
            ranges, shown, shown_all, union, without,
        };
    }
}

pub mod entropy {
    pub use haypile_base::util::entropy::{PART, compresses};
}

pub mod exit {
    pub use haypile_base::util::exit::now;
}

pub mod progress {
    pub use haypile_base::util::progress::{Progress, reading, size};
}

pub mod secret {
    pub use haypile_base::util::secret::{Hashed, random_digits};
}

pub mod yielding {
    pub use haypile_base::util::yielding::{hurry, never, step};
}

pub mod value {
    pub use haypile_base::value::{Blob, compact, copied, joined};
}

pub mod registry {
    pub use haypile_cluster::registry::{
        Answer, AnyRegistry, ChosenBy, Found, NEW, NO_QUORUM, Registry, VoterChange, keep_alone, open,
        reaches_keys,
    };
}

pub mod command {
    pub use haypile_commands::command::{
        FindKeys, Group, Handler, KeyArg, KeyArgs, KeyCommand, Keys, ONE_KEY, Spec, all,
    };

    pub mod answer {
        pub use haypile_commands::command::answer::{Answer, allow, scan};
    }

    pub mod bitmap {
        pub use haypile_commands::command::bitmap::COMMANDS;
    }

    pub mod bloom {
        pub use haypile_commands::command::bloom::COMMANDS;
    }

    pub mod codis {
        pub use haypile_commands::command::codis::{COMMANDS, acknowledgement};
    }

    pub mod dump {
        pub use haypile_commands::command::dump::{COMMANDS, decoded, put};
    }

    pub mod execute {
        pub use haypile_commands::command::execute::Executed;
    }

    pub mod expire {
        pub use haypile_commands::command::expire::COMMANDS;
    }

    pub mod flag {
        pub use haypile_commands::command::flag::{
            ADMIN, ALLOW_BUSY, ANSWERS_TOO, ANY_KEY, ANY_VALUES, BLOCKING, DANGEROUS, DENYOOM, FAST, LOADING,
            LONG_REPLY, LOOKS_ONLY, MAY_REPLICATE, MAY_STORE, NO_AUTH, NO_MULTI, NOSCRIPT, ONE_WORD,
            OWN_RECORD, PAUSABLE, PUBSUB, READONLY, RUNS_IN_MULTI, RUNS_SCRIPT, SKIP_MONITOR, STALE,
            WHILE_SUBSCRIBED, WHOLE_VALUES, WRITE,
        };
    }

    pub mod geo {
        pub use haypile_commands::command::geo::COMMANDS;
    }

    pub mod hash {
        pub use haypile_commands::command::hash::COMMANDS;
    }

    pub mod hash_expire {
        pub use haypile_commands::command::hash_expire::{COMMANDS, DROP_EXPIRED, DROP_EXPIRED_MAX};
    }

    pub mod hyperloglog {
        pub use haypile_commands::command::hyperloglog::COMMANDS;
    }

    pub mod json {
        pub use haypile_commands::command::json::COMMANDS;
    }

    pub mod keyspace {
        pub use haypile_commands::command::keyspace::COMMANDS;
    }

    pub mod lcs {
        pub use haypile_commands::command::lcs::COMMANDS;
    }

    pub mod list {
        pub use haypile_commands::command::list::{COMMANDS, at_end};
    }

    pub mod list_move {
        pub use haypile_commands::command::list_move::COMMANDS;
    }

    pub mod memory {
        pub use haypile_commands::command::memory::{COMMANDS, USAGE};
    }

    pub mod object {
        pub use haypile_commands::command::object::COMMANDS;
    }

    pub mod options {
        pub use haypile_commands::command::options::{
            Expiry, KeyScanOptions, ManyPop, RangeOptions, ScanOptions, SetOptions, TimeForm, flush_option,
            getex_expiry, int, integer_timeout_ms, random_count, swapped, table, timeout_ms,
        };
    }

    pub mod pika {
        pub use haypile_commands::command::pika::{COMMANDS, DELETE_OF_KIND};
    }

    pub mod set {
        pub use haypile_commands::command::set::COMMANDS;
    }

    pub mod sort {
        pub use haypile_commands::command::sort::COMMANDS;
    }

    pub mod stream {
        pub use haypile_commands::command::stream::COMMANDS;

        pub mod claim {
            pub use haypile_commands::command::stream::claim::COMMANDS;
        }

        pub mod delete {
            pub use haypile_commands::command::stream::delete::COMMANDS;
        }

        pub mod group {
            pub use haypile_commands::command::stream::group::COMMANDS;
        }

        pub mod idempotency {
            pub use haypile_commands::command::stream::idempotency::COMMANDS;
        }

        pub mod info {
            pub use haypile_commands::command::stream::info::COMMANDS;
        }

        pub mod nack {
            pub use haypile_commands::command::stream::nack::COMMANDS;
        }

        pub mod read {
            pub use haypile_commands::command::stream::read::{
                COMMANDS, ReadOptions, ids_for_node, ids_from_node,
            };
        }
    }

    pub mod string {
        pub use haypile_commands::command::string::COMMANDS;
    }

    pub mod timeout {
        pub use haypile_commands::command::timeout::{find, replaced};
    }

    pub mod zset {
        pub use haypile_commands::command::zset::{AddFlags, COMMANDS, add};
    }

    pub mod zset_combine {
        pub use haypile_commands::command::zset_combine::COMMANDS;
    }

    pub mod zset_range {
        pub use haypile_commands::command::zset_range::COMMANDS;
    }
}

pub mod script {
    pub use haypile_commands::script::{
        Engine, Flags, Function, Host, Kill, Libraries, Library, Limits, Loading, LogLevel, Outcome, Policy,
        Run, Script, Scripts, Sha, Source, Stopped,
    };

    pub mod refusal {
        pub use haypile_commands::script::refusal::{
            MAY_WRITE, NO_CLUSTER, NOT_ALLOWED, READ_ONLY, UNKNOWN_COMMAND, WRONG_ARITY,
        };
    }
}

pub mod conn {
    pub use haypile_frontend::conn::committed_effects;

    pub mod accept {
        pub use haypile_frontend::conn::accept::Listeners;
    }

    pub mod core {
        pub use haypile_frontend::conn::core::Core;
    }

    pub mod lane {
        pub use haypile_frontend::conn::lane::{LaneMessage, Moving};
    }

    pub mod serve {
        pub use haypile_frontend::conn::serve::{Links, Serving, Stopping};
    }

    pub mod shared {
        pub use haypile_frontend::conn::shared::{LevelHandle, Shared};
    }
}
