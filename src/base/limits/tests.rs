//! Tests of the division of the memory budget.

use super::*;

fn budgets() -> impl Iterator<Item = u64> {
    (26..=40).flat_map(|power| [1u64 << power, (1u64 << power) + 12_345_677])
}

#[test]
fn the_lines_add_up_to_the_budget() {
    for budget in budgets() {
        for cores in 1..=128u16 {
            for shards in [1, cores, 4 * cores] {
                let divided = MemoryBudget::from_budget(budget, cores, shards).unwrap();
                let sum: u64 = divided.lines().iter().map(|(_, bytes)| bytes).sum();
                assert_eq!(sum, budget, "{cores} cores, {shards} shards");
                assert!(divided.lines().iter().all(|(_, bytes)| *bytes >= 512 * KIB), "{divided:?}");
                assert!(divided.memtables >= divided.value_max, "a value fits the memtables: {divided:?}");
                let (count, bytes) = divided.receive_buffers_per_core();
                assert!(count.is_power_of_two() && bytes.is_power_of_two());
                assert!(u64::from(count) * u64::from(bytes) <= divided.per_core(divided.receive_rings));
            }
        }
    }
}

#[test]
fn a_large_budget_goes_mostly_to_caches_and_memtables() {
    let divided = MemoryBudget::from_budget(64 << 30, 16, 16).unwrap();
    assert_eq!(divided.value_max, VALUE_MAX_BYTES);
    let expected = [
        ("block_cache", 27_449_994_993),
        ("memtables", 16_012_497_060),
        ("hot_cache", 13_724_997_496),
        ("receive_rings", 536_870_912),
        ("query_buffers", 2_061_584_302),
        ("output_buffers", 2_748_779_069),
        ("turns", 1_374_389_534),
        ("log_tail", 687_194_767),
        ("cold_loads", 1_374_389_534),
        ("replication", 687_194_767),
        ("tables", 2_061_584_302),
    ];
    assert_eq!(divided.lines(), expected);
}

#[test]
fn the_smallest_budget_gives_three_buffers_a_third_of_a_value_each() {
    let divided = MemoryBudget::from_budget(MEMORY_BUDGET_MIN_BYTES, 1, 1).unwrap();
    assert_eq!(divided.value_max, 8 * MIB);
    let expected = [
        ("block_cache", 24_642_394),
        ("memtables", 14_374_696),
        ("hot_cache", 12_321_196),
        ("receive_rings", 2_684_354),
        ("query_buffers", 2_796_202),
        ("output_buffers", 2_796_202),
        ("turns", 2_796_202),
        ("log_tail", 671_088),
        ("cold_loads", 1_342_177),
        ("replication", 671_088),
        ("tables", 2_013_265),
    ];
    assert_eq!(divided.lines(), expected);
}

#[test]
fn what_many_cores_take_comes_out_of_the_caches() {
    let [few, many] = [8, 64].map(|cores| MemoryBudget::from_budget(1 << 30, cores, cores).unwrap());
    assert_eq!((few.tables, many.tables), ((3 << 30) / 100, 96 * MIB));
    assert!(many.hot_cache < few.hot_cache);
}

#[test]
fn a_budget_below_the_floor_is_refused_with_the_floor() {
    let error = MemoryBudget::from_budget(MEMORY_BUDGET_MIN_BYTES - 1, 1, 1).unwrap_err();
    assert!(error.contains("67108863") && error.contains("64 MiB"), "{error}");
}
