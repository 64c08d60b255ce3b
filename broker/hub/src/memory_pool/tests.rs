//! Tests of the accounts of a pool.

use futures::FutureExt;

use super::*;

const MIB: usize = 1 << 20;

fn smallest() -> MemoryPool {
    MemoryPool::new(|bytes| bytes as usize)
}

/// Reserves one MiB at a time, until the account is full.
fn fill(account: &Account) -> Vec<Reservation> {
    std::iter::from_fn(|| account.try_reserve(MIB)).take(100).collect()
}

#[test]
fn a_full_pool_leaves_each_account_its_minimum() {
    let pool = smallest();
    let [input, queries] = [Purpose::Input, Purpose::Queries].map(|purpose| pool.account(purpose));
    assert_eq!((fill(&input).len(), fill(&queries).len()), (4, 8));
    let _run = pool.account(Purpose::WorkflowRuns).charge(pool.capacity() - 3 * MIB);
    assert_eq!(fill(&queries).len(), 3);
    let _more = pool.account(Purpose::WorkflowRuns).charge(3 * MIB);
    assert_eq!((fill(&input).len(), fill(&queries).len()), (4, 2));
    assert_eq!(pool.used_by_service()["workflows"], pool.capacity());
    assert_eq!(smallest().used_by_service()["workflows"], 0);
}

#[test]
fn no_account_waits_for_the_memory_of_other_accounts() {
    let pool = smallest();
    pool.set_pressure(true);
    let held = Purpose::ALL.map(|purpose| pool.account(purpose).reserve(100 * MIB).now_or_never());
    assert!(held.iter().all(Option::is_some));
}

#[tokio::test(start_paused = true)]
async fn a_waiter_continues_when_the_pool_has_room_again() {
    let pool = smallest();
    let queries = pool.account(Purpose::Queries);
    let _minimum = queries.charge(2 * MIB);
    for is_pressure in [true, false] {
        pool.set_pressure(is_pressure);
        let run = pool.account(Purpose::WorkflowRuns).charge(if is_pressure { 0 } else { pool.capacity() });
        let account = queries.clone();
        let waiter = tokio::spawn(async move { account.reserve(MIB).await });
        tokio::task::yield_now().await;
        assert!(queries.is_contended());
        pool.set_pressure(false);
        drop(run);
        tokio::time::timeout(std::time::Duration::from_secs(1), waiter).await.unwrap().unwrap();
    }
}

#[test]
fn a_waiter_is_not_overtaken_and_can_give_up() {
    let account = smallest().account(Purpose::Queries);
    let held = account.charge(8 * MIB);
    let [mut first, mut second] = [1, 2].map(|bytes| Box::pin(account.reserve(bytes)));
    assert!(first.as_mut().now_or_never().is_none() && second.as_mut().now_or_never().is_none());
    drop(held);
    assert!(account.try_reserve(1).is_none() && second.as_mut().now_or_never().is_none());
    drop(first);
    assert_eq!(second.now_or_never().map(|reservation| reservation.bytes()), Some(2));
    assert!(account.used() == 0 && account.try_reserve(1).is_some());
}

#[test]
fn a_guaranteed_share_has_room_as_soon_as_it_is_empty() {
    let account = smallest().account(Purpose::Deliveries);
    let _others = account.charge(8 * MIB);
    assert!(account.share(MIB).try_reserve(1).is_none());
    let share = account.guaranteed_share(MIB);
    let only = share.try_reserve(1).unwrap();
    let mut next = Box::pin(share.reserve(1));
    assert!(only.fits() && next.as_mut().now_or_never().is_none());
    drop(only);
    assert!(next.now_or_never().is_some());
}

#[test]
fn a_buffer_counts_until_its_last_slice_is_dropped() {
    let account = smallest().account(Purpose::Queries);
    let rest = account.charge_buffer(vec![0; 100]).slice(90..);
    assert_eq!(account.used(), 100);
    drop(rest);
    assert_eq!(account.used(), 0);
}
