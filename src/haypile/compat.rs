//! The paths that the library had as a single crate, such as `haypile::store` and `haypile::replica`.
//!
//! Programs that use them keep compiling; `tests/library/paths.rs` checks that. Nothing in haypile may use them. The
//! earlier names of methods cannot be aliases, so they are in `deprecated.rs` of each crate. Rust warns about a deprecated
//! type alias, but not about a deprecated `use`, which enums and tuple structs need.

#![allow(deprecated, reason = "these aliases are the deprecated items")]

pub use crate::tools::backup;
pub use crate::tools::capture;
pub use crate::tools::check;
#[deprecated]
pub use crate::tools::migrate as transfer;
#[deprecated]
pub use crate::tools::migrate::cluster_import as takeover;
pub use crate::tools::top;
pub use crate::tools::tune;
pub use haypile_base::clock;
pub use haypile_base::error;
pub use haypile_base::keyevent;
pub use haypile_base::slot;
pub use haypile_base::util::entropy;
pub use haypile_base::util::exit;
pub use haypile_base::util::progress;
pub use haypile_base::util::secret;
pub use haypile_base::util::yielding;
pub use haypile_base::value;
pub use haypile_cluster::registry;
pub use haypile_commands::command;
pub use haypile_commands::script;
pub use haypile_frontend::conn;

pub mod acl {
    pub use haypile_commands::acl::*;

    pub mod users {
        pub use haypile_base::user_names::{DEFAULT, LIMITED};
        pub use haypile_commands::acl::users::*;
    }
}

pub mod archive {
    pub use haypile_replication::archive::*;

    pub mod fetch {
        pub use haypile_replication::archive::fetch::*;
        #[deprecated = "renamed to `RestorePoint`"]
        pub type Chosen = haypile_replication::archive::fetch::RestorePoint;
    }

    #[deprecated = "moved to `haypile_replication::archive::location`"]
    pub mod place {
        pub use haypile_replication::archive::location::*;
        #[deprecated = "renamed to `Location`"]
        pub type Place = haypile_replication::archive::location::Location;
    }

    pub mod ship {
        #[deprecated]
        pub use haypile_replication::archive::ship::ArchiveRequest as ArchiveAsk;
        #[deprecated]
        pub use haypile_replication::archive::ship::ArchiveRequests as ArchiveAsks;
        pub use haypile_replication::archive::ship::*;
    }

    pub mod status {
        #[deprecated]
        pub use haypile_replication::archive::status::Activity as Part;
        pub use haypile_replication::archive::status::*;
    }
}

pub mod binlog {
    pub use haypile_base::term::TERM_CHANCE_BITS;
    #[deprecated]
    pub use haypile_storage::binlog::epoch_term as office_term;
    pub use haypile_storage::binlog::*;

    pub mod growing {
        pub use haypile_storage::binlog::growing::*;
        #[deprecated = "renamed to `GrowingSegment`"]
        pub type Growing = haypile_storage::binlog::growing::GrowingSegment;
    }
}

pub mod checkpoint {
    pub use haypile_storage::checkpoint::*;
    #[deprecated = "renamed to `BackupDir`"]
    pub type Place = haypile_storage::checkpoint::BackupDir;

    pub mod manifest {
        pub use haypile_storage::checkpoint::manifest::*;
        #[deprecated = "renamed to `NodeIdentity`"]
        pub type Settled = haypile_storage::checkpoint::manifest::NodeIdentity;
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
    pub use haypile_cluster::*;
    #[deprecated = "renamed to `ClusterArgs`"]
    pub type Named = haypile_cluster::cli::ClusterArgs;
    #[deprecated]
    pub use haypile_cluster::entries::PLACEMENT_REQUESTS as WISHES;
    #[deprecated]
    pub use haypile_cluster::messages::ClusterRequest as Question;
    #[deprecated]
    pub use haypile_cluster::messages::ClusterResponse as Reply;

    pub mod change {
        pub use haypile_cluster::change::*;
        #[deprecated = "renamed to `MapRevision`"]
        pub type Before = haypile_cluster::change::MapRevision;
        #[deprecated]
        pub use haypile_cluster::change::EventLog as Noted;
        #[deprecated]
        pub use haypile_cluster::change::describe as told;
    }
    pub use haypile_cluster::subcommands::elect;

    #[deprecated = "moved to `haypile_cluster::inventory`"]
    pub mod known {
        pub use haypile_cluster::inventory::*;
        #[deprecated = "renamed to `Inventory`"]
        pub type Known = haypile_cluster::inventory::Inventory;
    }

    pub mod map {
        pub use haypile_cluster::map::*;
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
    }

    pub mod member {
        pub use haypile_cluster::member::*;
        #[deprecated = "renamed to `Heartbeat`"]
        pub type Beat = haypile_cluster::member::Heartbeat;
        #[deprecated = "renamed to `VoteRequest`"]
        pub type Call = haypile_cluster::member::VoteRequest;
        #[deprecated]
        pub use haypile_cluster::member::LEASE_GRANT_MS as WORD_MS;
    }

    pub mod operate {
        pub use haypile_cluster::subcommands::operate::*;
        #[deprecated = "renamed to `OrderOptions`"]
        pub type How = haypile_cluster::subcommands::operate::OrderOptions;
    }

    pub mod overview {
        pub use haypile_cluster::overview::*;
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
        pub use haypile_cluster::placement::*;
    }

    pub mod roles {
        #[deprecated]
        pub use haypile_cluster::roles::LocalNode as Standing;
        pub use haypile_cluster::roles::*;
    }
    pub use haypile_cluster::subcommands::status;

    pub mod table {
        #[deprecated]
        pub use haypile_cluster::subcommands::table::TableCommand as What;
        pub use haypile_cluster::subcommands::table::*;
    }

    #[deprecated = "moved to `haypile_cluster::requests`"]
    pub mod wishes {
        pub use haypile_cluster::requests::*;
        #[deprecated = "renamed to `PlacementRequests`"]
        pub type Wishes = haypile_cluster::requests::PlacementRequests;
    }
}

pub mod config {
    #[deprecated]
    pub use haypile_base::config::InertValues as TakenValues;
    pub use haypile_base::config::*;
}

#[deprecated = "moved to `haypile_engine::shard`"]
pub mod engine {
    pub use haypile_engine::shard::*;

    pub mod call {
        pub use haypile_engine::shard::call::*;
        #[deprecated = "renamed to `MultiShardId`"]
        pub type GatherId = haypile_engine::shard::call::MultiShardId;
    }

    #[deprecated = "moved to `haypile_engine::shard::changed_keys`"]
    pub mod changed {
        pub use haypile_engine::shard::changed_keys::*;
        #[deprecated = "renamed to `KeyChanges`"]
        pub type Changed = haypile_engine::shard::changed_keys::KeyChanges;
        #[deprecated]
        pub use haypile_engine::shard::changed_keys::CurrentWriter as Writer;
    }

    #[deprecated = "moved to `haypile_engine::shard::flush_space`"]
    pub mod flush_room {
        pub use haypile_engine::shard::flush_space::*;
        #[deprecated = "renamed to `FlushSpace`"]
        pub type FlushRoom = haypile_engine::shard::flush_space::FlushSpace;
        #[deprecated]
        pub use haypile_engine::shard::flush_space::SpaceFound as Room;
    }

    pub mod hot {
        pub use haypile_engine::shard::hot::*;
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
        pub use haypile_engine::shard::latch::*;
    }

    #[deprecated = "moved to `haypile_engine::shard::snapshot`"]
    pub mod places {
        pub use haypile_engine::shard::snapshot::*;
        #[deprecated = "renamed to `ShardSnapshot`"]
        pub type Lent = haypile_engine::shard::snapshot::ShardSnapshot;
        #[deprecated = "renamed to `SlotSnapshot`"]
        pub type Places = haypile_engine::shard::snapshot::SlotSnapshot;
        #[deprecated]
        pub use haypile_engine::shard::snapshot::ReaderGuard as Reading;
    }
    #[deprecated]
    pub use haypile_engine::shard::ready_keys as ready;

    #[deprecated = "moved to `haypile_engine::shard::write_batch`"]
    pub mod series {
        pub use haypile_engine::shard::write_batch::*;
        #[deprecated = "renamed to `EndedBatch`"]
        pub type Ended = haypile_engine::shard::write_batch::EndedBatch;
        #[deprecated = "renamed to `WriteBatch`"]
        pub type Series = haypile_engine::shard::write_batch::WriteBatch;
    }

    #[deprecated = "moved to `haypile_engine::shard::state`"]
    pub mod shard {
        #[deprecated]
        pub use haypile_engine::shard::state::AcceptedWrites as Takes;
        pub use haypile_engine::shard::state::*;
    }

    #[deprecated = "moved to `haypile_engine::shard::tagged_keys`"]
    pub mod tagged {
        #[deprecated]
        pub use haypile_engine::shard::tagged_keys::TaggedKeys as Tagged;
        pub use haypile_engine::shard::tagged_keys::*;
    }

    pub mod view {
        #[deprecated]
        pub use haypile_engine::shard::view::TurnView as View;
        pub use haypile_engine::shard::view::*;
    }
}

#[deprecated = "moved to `haypile_replication::to_redis`"]
pub mod feed {
    pub use haypile_replication::to_redis::*;

    pub mod changes {
        pub use haypile_replication::to_redis::changes::*;
        #[deprecated = "renamed to `OwnedKey`"]
        pub type Unclear = haypile_replication::to_redis::changes::OwnedKey;
    }

    pub mod commands {
        #[deprecated]
        pub use haypile_replication::to_redis::commands::TranslateError as Broken;
        pub use haypile_replication::to_redis::commands::*;
        #[deprecated = "renamed to `Translator`"]
        pub type Feed = haypile_replication::to_redis::commands::Translator;
    }

    #[deprecated = "moved to `haypile_replication::to_redis::rdb_file`"]
    pub mod file {
        pub use haypile_replication::to_redis::rdb_file::*;
        #[deprecated = "renamed to `RdbContents`"]
        pub type Contents = haypile_replication::to_redis::rdb_file::RdbContents;
    }
    #[deprecated]
    pub use haypile_replication::to_redis::full_value as whole;

    #[deprecated = "moved to `haypile_replication::to_redis::command_buffer`"]
    pub mod words {
        pub use haypile_replication::to_redis::command_buffer::*;
        #[deprecated = "renamed to `CommandBuffer`"]
        pub type Words = haypile_replication::to_redis::command_buffer::CommandBuffer;
    }
}

#[deprecated = "moved to `haypile_frontend::request`"]
pub mod front {
    pub use haypile_frontend::request::*;

    pub mod admin {
        pub use haypile_frontend::admin::*;
        pub use haypile_frontend::request::client_line;

        pub mod ranges {
            #[deprecated]
            pub use haypile_frontend::admin::ranges::found_reply as told;
            pub use haypile_frontend::admin::ranges::*;
        }

        pub mod scripts {
            pub use haypile_frontend::admin::scripts::*;
            pub use haypile_frontend::request::Called;
        }
    }
    pub use haypile_frontend::admission;

    #[deprecated = "moved to `haypile_frontend::request::multi_shard`"]
    pub mod gather {
        pub use haypile_frontend::request::multi_shard::*;
        #[deprecated = "renamed to `MultiShardTransaction`"]
        pub type Gather = haypile_frontend::request::multi_shard::MultiShardTransaction;
    }

    #[deprecated = "moved to `haypile_frontend::request::large_command`"]
    pub mod giant {
        pub use haypile_frontend::request::compute::Compute;
        #[deprecated]
        pub use haypile_frontend::request::large_command::is_large_command as is_giant;
        pub use haypile_frontend::request::large_command::*;
    }
    #[deprecated]
    pub use haypile_frontend::request::acl_log as refused;

    #[deprecated = "moved to `haypile_frontend::admin::command_table`"]
    pub mod table {
        pub use haypile_frontend::admin::command_table::*;
        pub use haypile_frontend::request::Run;
    }
    #[deprecated]
    pub use haypile_frontend::request::redact as words;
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
    pub use haypile_base::limits::*;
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
}

pub mod metrics {
    pub use haypile_base::metrics::*;

    pub mod latency {
        pub use haypile_base::metrics::latency::*;
        #[deprecated = "renamed to `EventHistory`"]
        pub type Series = haypile_base::metrics::latency::EventHistory;
    }

    pub mod slow {
        pub use haypile_base::metrics::slow::*;
        #[deprecated = "renamed to `LoggedArgs`"]
        pub type Words = haypile_base::metrics::slow::LoggedArgs;
    }
}

#[deprecated = "moved to `haypile_base::util::hit_rate`"]
pub mod odds {
    pub use haypile_base::util::hit_rate::*;
    #[deprecated = "renamed to `HitRateEstimate`"]
    pub type CacheOdds = haypile_base::util::hit_rate::HitRateEstimate;
}

pub mod peer {
    pub use haypile_io::peer::*;

    pub mod client {
        #[deprecated]
        pub use dial::decode::Reply as Value;
        pub use haypile_io::peer::client::*;
    }
}

pub mod program {
    pub use haypile_commands::program::*;

    #[deprecated = "moved to `haypile_commands::program::server_queries`"]
    pub mod asked {
        #[deprecated]
        pub use haypile_commands::program::server_queries::KnownAnswers as Known;
        pub use haypile_commands::program::server_queries::*;
    }
}

pub mod pubsub {
    pub use haypile_commands::pubsub::*;

    pub mod publishing {
        #[deprecated]
        pub use haypile_commands::pubsub::publishing::QueuedMessage as Gathered;
        pub use haypile_commands::pubsub::publishing::*;
    }
}

#[deprecated = "moved to `haypile_replication::protocol`"]
pub mod replica {
    pub use haypile_replication::protocol::*;

    pub mod encode {
        pub use haypile_replication::protocol::encode::*;
        #[deprecated = "renamed to `RowsBuilder`"]
        pub type Gathering = haypile_replication::protocol::encode::RowsBuilder;
    }

    #[deprecated = "moved to `haypile_replication::protocol::replica`"]
    pub mod follower {
        pub use haypile_replication::protocol::replica::*;
        #[deprecated = "renamed to `Replica`"]
        pub type Follower = haypile_replication::protocol::replica::Replica;
    }

    #[deprecated = "moved to `haypile_replication::protocol::handshake`"]
    pub mod greeting {
        #[deprecated]
        pub use haypile_replication::protocol::handshake::CaptureMode as Copies;
        #[deprecated]
        pub use haypile_replication::protocol::handshake::Subscriber as Peer;
        pub use haypile_replication::protocol::handshake::*;
    }
    #[deprecated]
    pub use haypile_replication::protocol::rewind_keys as keys;

    #[deprecated = "moved to `haypile_replication::protocol::split`"]
    pub mod portion {
        #[deprecated]
        pub use haypile_replication::protocol::split::SplitError as Unfit;
        pub use haypile_replication::protocol::split::*;
    }

    #[deprecated = "moved to `haypile_replication::from_redis`"]
    pub mod redis {
        pub use haypile_replication::from_redis::*;

        pub mod commands {
            #[deprecated]
            pub use haypile_replication::from_redis::commands::StreamRequest as Asked;
            pub use haypile_replication::from_redis::commands::*;
        }

        pub mod rdb {
            #[deprecated]
            pub use haypile_replication::from_redis::rdb::ValuePart as Share;
            #[deprecated]
            pub use haypile_replication::from_redis::rdb::is_rdb as is_one;
            pub use haypile_replication::from_redis::rdb::*;
        }
    }

    pub mod status {
        pub use haypile_replication::protocol::status::*;
        #[deprecated = "renamed to `ReplicaStatus`"]
        pub type Follower = haypile_replication::protocol::status::ReplicaStatus;
        #[deprecated = "renamed to `PrimaryLinkStatus`"]
        pub type Following = haypile_replication::protocol::status::PrimaryLinkStatus;
    }

    pub mod wire {
        pub use haypile_base::node_id::NodeId;
        pub use haypile_replication::protocol::wire::*;
    }
}

#[deprecated = "moved to `haypile_control::thread`"]
pub mod replicator {
    pub use haypile_control::common::node::NodeInfo;
    pub use haypile_control::thread::*;

    pub mod dropped {
        pub use haypile_control::replica::dropped::*;
        #[deprecated = "renamed to `SavedTails`"]
        pub type Kept = haypile_control::replica::dropped::SavedTails;
    }

    #[deprecated = "moved to `haypile_control::primary::replica_list`"]
    pub mod listed {
        pub use haypile_control::primary::replica_list::*;
        #[deprecated = "renamed to `ReplicaList`"]
        pub type Listed = haypile_control::primary::replica_list::ReplicaList;
        #[deprecated]
        pub use haypile_control::primary::replica_list::boot_id as boot;
    }

    #[deprecated = "moved to `haypile_control::redis::from_redis`"]
    pub mod redis {
        pub use haypile_control::deprecated::follow;
        pub use haypile_control::redis::from_redis::*;
        #[deprecated = "renamed to `RedisPrimary`"]
        pub type Following = haypile_control::redis::from_redis::RedisPrimary;
    }
    pub use haypile_control::replica::saved_offset;

    pub mod sent {
        #[deprecated]
        pub use haypile_control::codis::sent::note_replicating as note_following;
        pub use haypile_control::codis::sent::*;
    }
}

pub mod resp {
    pub use haypile_base::resp::*;

    pub mod ends {
        pub use dial::decode::{NoReply, ReplyEnds};
    }

    pub mod stream {
        pub use haypile_base::resp::reply::{LongReply, Shape};
        pub use haypile_base::resp::stream::*;
    }
}

pub mod runtime {
    #[deprecated]
    pub use haypile_io::runtime::code_lock as code;
    pub use haypile_io::runtime::*;

    pub mod executor {
        #[deprecated]
        pub use haypile_io::runtime::executor::HostProblem as Lack;
        pub use haypile_io::runtime::executor::*;
    }

    pub mod supervisor {
        #[deprecated]
        pub use haypile_io::runtime::supervisor::notify as tell;
        pub use haypile_io::runtime::supervisor::*;
    }
}

#[deprecated = "moved to `haypile_engine::scheduler`"]
pub mod shard {
    pub use haypile_engine::scheduler::*;

    #[deprecated = "moved to `haypile_engine::scheduler::prefetch`"]
    pub mod ahead {
        #[deprecated]
        pub use haypile_engine::scheduler::prefetch::Prefetch as Ahead;
        pub use haypile_engine::scheduler::prefetch::*;
    }
    #[deprecated]
    pub use haypile_engine::scheduler::slot_changes as assigned;

    #[deprecated = "moved to `haypile_engine::scheduler::multi_shard_commits`"]
    pub mod commits {
        #[deprecated]
        pub use haypile_engine::scheduler::multi_shard_commits::send_ready_participant_records as send_ready_parts;
        pub use haypile_engine::scheduler::multi_shard_commits::*;
    }

    pub mod context {
        pub use haypile_engine::scheduler::context::*;
        #[deprecated = "renamed to `CoreSettings`"]
        pub type Setting = haypile_engine::scheduler::context::CoreSettings;
        #[deprecated]
        pub use haypile_engine::scheduler::context::response_result as told;
    }
    #[deprecated]
    pub use haypile_engine::scheduler::stats as figures;

    #[deprecated = "moved to `haypile_engine::scheduler::replication`"]
    pub mod follow {
        pub use haypile_engine::scheduler::replication::*;
        #[deprecated = "renamed to `ShardReplication`"]
        pub type Follow = haypile_engine::scheduler::replication::ShardReplication;
    }
    #[deprecated]
    pub use haypile_engine::scheduler::held_messages as held;

    pub mod jobs {
        #[deprecated]
        pub use haypile_engine::scheduler::jobs::JobResult as Done;
        #[deprecated]
        pub use haypile_engine::scheduler::jobs::MaintenanceEvent as Event;
        pub use haypile_engine::scheduler::jobs::*;
    }
    #[deprecated]
    pub use haypile_engine::scheduler::large_commits as large;

    #[deprecated = "moved to `haypile_engine::scheduler::messages`"]
    pub mod mesh {
        #[deprecated]
        pub use haypile_engine::scheduler::messages::CodisRequest as CodisAsk;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::CoreRequest as Ask;
        #[deprecated]
        pub use haypile_engine::scheduler::messages::Requester as Asker;
        pub use haypile_engine::scheduler::messages::*;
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
            pub use haypile_engine::scheduler::messages::requests::*;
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
            pub use haypile_engine::scheduler::messages::replication::*;
            #[deprecated = "renamed to `ReplicationSnapshot`"]
            pub type LentShard = haypile_engine::scheduler::messages::replication::ReplicationSnapshot;
            #[deprecated = "renamed to `ShardBatch`"]
            pub type Portion = haypile_engine::scheduler::messages::replication::ShardBatch;
        }

        #[deprecated = "moved to `haypile_engine::scheduler::messages::multi_shard`"]
        pub mod transactions {
            pub use haypile_engine::scheduler::messages::multi_shard::*;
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
            pub use haypile_engine::scheduler::messages::waiting::*;
        }
    }
    #[deprecated]
    pub use haypile_engine::scheduler::keyspace_events as notices;
    #[deprecated]
    pub use haypile_engine::scheduler::recovery as open;

    pub mod published {
        #[deprecated]
        pub use haypile_engine::scheduler::published::WAS_REPLICA_FILE as HAS_FOLLOWED;
        pub use haypile_engine::scheduler::published::*;
    }

    pub mod scan {
        pub use haypile_engine::scheduler::scan::*;

        pub mod key_search {
            pub use haypile_engine::scheduler::scan::key_search::*;
            #[deprecated = "renamed to `ScanPage`"]
            pub type Piece = haypile_engine::scheduler::scan::key_search::ScanPage;
            #[deprecated]
            pub use haypile_engine::scheduler::scan::key_search::SearchPosition as Place;
        }
    }

    #[deprecated = "moved to `haypile_engine::scheduler::multi_shard_steps`"]
    pub mod steps {
        pub use haypile_engine::scheduler::multi_shard_steps::*;
        #[deprecated = "renamed to `MultiShardSteps`"]
        pub type Steps = haypile_engine::scheduler::multi_shard_steps::MultiShardSteps;
    }

    #[deprecated = "moved to `haypile_engine::scheduler::pattern_delete`"]
    pub mod sweep {
        pub use haypile_engine::scheduler::pattern_delete::*;
        #[deprecated = "renamed to `PatternDeletes`"]
        pub type Sweeps = haypile_engine::scheduler::pattern_delete::PatternDeletes;
    }

    pub mod tasks {
        pub use haypile_engine::scheduler::tasks::*;

        pub mod cold_reads {
            pub use haypile_engine::scheduler::tasks::cold_reads::*;
            #[deprecated = "renamed to `ColdReadResult`"]
            pub type Found = haypile_engine::scheduler::tasks::cold_reads::ColdReadResult;
        }
    }

    #[deprecated = "moved to `haypile_engine::scheduler::maintenance`"]
    pub mod upkeep {
        pub use haypile_engine::scheduler::maintenance::*;
        #[deprecated = "renamed to `Maintenance`"]
        pub type Upkeep = haypile_engine::scheduler::maintenance::Maintenance;
        #[deprecated]
        pub use haypile_engine::scheduler::maintenance::due_keys as due;

        #[deprecated = "moved to `haypile_engine::scheduler::maintenance::ingest`"]
        pub mod intake {
            pub use haypile_engine::scheduler::maintenance::ingest::*;
            #[deprecated = "renamed to `Ingest`"]
            pub type Intake = haypile_engine::scheduler::maintenance::ingest::Ingest;
        }

        #[deprecated = "moved to `haypile_engine::scheduler::maintenance::throttle`"]
        pub mod pace {
            pub use haypile_engine::scheduler::maintenance::throttle::*;
            #[deprecated = "renamed to `Throttle`"]
            pub type Pace = haypile_engine::scheduler::maintenance::throttle::Throttle;
        }

        #[deprecated = "moved to `haypile_engine::scheduler::maintenance::flush`"]
        pub mod sealing {
            pub use haypile_engine::scheduler::maintenance::flush::*;
            #[deprecated = "renamed to `Flushed`"]
            pub type Filed = haypile_engine::scheduler::maintenance::flush::Flushed;
            #[deprecated = "renamed to `Flusher`"]
            pub type Sealing = haypile_engine::scheduler::maintenance::flush::Flusher;
        }
    }

    #[deprecated = "moved to `haypile_engine::scheduler::commit_records`"]
    pub mod wholes {
        #[deprecated]
        pub use haypile_engine::scheduler::commit_records::ParticipantRecordWork as PartWork;
        pub use haypile_engine::scheduler::commit_records::*;
        #[deprecated = "renamed to `CommitRecord`"]
        pub type Whole = haypile_engine::scheduler::commit_records::CommitRecord;
        #[deprecated = "renamed to `CommitRecords`"]
        pub type Wholes = haypile_engine::scheduler::commit_records::CommitRecords;
    }
}

#[deprecated = "moved to `haypile_engine::routing`"]
pub mod slots {
    pub use haypile_base::slot::assignment;
    pub use haypile_engine::routing::*;

    #[deprecated = "moved to `haypile_engine::routing::balance`"]
    pub mod spread {
        #[deprecated]
        pub use haypile_engine::routing::balance::CoreBalance as Spread;
        pub use haypile_engine::routing::balance::*;
    }
}

pub mod store {
    pub use haypile_storage::store::*;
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
        pub use haypile_storage::store::tx::*;
    }
}

pub mod tls {
    pub use dial::cryptography;
    pub use haypile_io::tls::*;

    #[deprecated = "moved to `haypile_io::tls::failure_log`"]
    pub mod complaints {
        #[deprecated]
        pub use haypile_io::tls::failure_log::should_log as is_news;
        pub use haypile_io::tls::failure_log::*;
    }
}

pub mod types {
    pub use haypile_commands::types::*;

    pub mod geo {
        pub use haypile_commands::deprecated::degrees_text;
        #[deprecated]
        pub use haypile_commands::types::geo::integer_part as whole;
        pub use haypile_commands::types::geo::*;
    }

    pub mod packed {
        pub use haypile_commands::types::packed::*;
        #[deprecated]
        pub use haypile_storage::store::varint::encoded as encoded_number;
        #[deprecated]
        pub use haypile_storage::store::varint::put as put_number;
    }

    pub mod value {
        #[deprecated]
        pub use haypile_commands::types::value::PieceLocation as Place;
        pub use haypile_commands::types::value::*;
    }
}

#[deprecated = "moved to `haypile_base::util::atomic_file`"]
pub mod whole_file {
    #[deprecated]
    pub use haypile_base::util::atomic_file::keep_reserve as keep_room;
    #[deprecated]
    pub use haypile_base::util::atomic_file::with_reserve as with_room;
    pub use haypile_base::util::atomic_file::*;
}
