//! The binary. Everything is in the library; `cli.rs` picks the subcommand.

use haypile_base::util::exit;

/// RocksDB's C++ allocates from the same heap, so that one figure bounds both.
#[global_allocator]
static HEAP: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

fn main() {
    exit::now(haypile::cli::main(std::env::args_os()))
}
