//! Tests of the shared task: where its futures run, how they take turns, and how they end.

use std::future::pending;

use futures::future::try_join_all;
use tokio::runtime::Builder;
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::task::id;

use super::*;

#[tokio::test]
async fn futures_and_their_children_run_in_one_tokio_task() {
    let task = SharedTask::default();
    let first = task.spawn(async { id() });
    let child = task.spawn(async { SharedTask::current().unwrap().spawn(async { id() }).await.unwrap() });
    let unrelated = SharedTask::default().spawn(async { id() });
    let ids = try_join_all([first, child, unrelated]).await.unwrap();
    assert_eq!(ids[0], ids[1]);
    assert_ne!(ids[0], ids[2]);
}

#[tokio::test]
async fn a_panic_ends_only_its_future_and_reaches_the_handle() {
    let task = SharedTask::default();
    let (sender, receiver) = oneshot::channel();
    let survivor = task.spawn(receiver);
    let failing: JoinHandle<()> = task.spawn(async { panic!("on purpose") });
    let panic = failing.await.unwrap_err().into_panic();
    assert_eq!(panic.downcast_ref::<&str>(), Some(&"on purpose"));
    sender.send(7).unwrap();
    assert_eq!(survivor.await.unwrap(), Ok(7));
}

/// Whether a future that repeats `step` lets both a future of its own task and another tokio task finish.
async fn others_finish_beside<F: Future<Output = ()> + Send + 'static>(step: fn() -> F) -> bool {
    let busy = SharedTask::default().spawn(async move {
        let others = [SharedTask::current().unwrap().spawn(consume_budget()), tokio::spawn(async {})];
        for _ in 0..POLLS_MAX * 1000 {
            if others.iter().all(JoinHandle::is_finished) {
                return true;
            }
            step().await;
        }
        false
    });
    busy.await.unwrap()
}

#[tokio::test]
async fn a_busy_future_starves_nobody() {
    // Unlike `yield_now`, this doesn't wait for tokio's scheduler.
    fn wake_itself() -> impl Future<Output = ()> {
        let mut is_woken = false;
        poll_fn(move |context| {
            context.waker().wake_by_ref();
            if std::mem::replace(&mut is_woken, true) { Poll::Ready(()) } else { Poll::Pending }
        })
    }
    assert!(others_finish_beside(wake_itself).await);
    assert!(others_finish_beside(consume_budget).await);
}

#[tokio::test]
async fn a_future_can_be_spawned_after_the_task_has_ended() {
    let task = SharedTask::default();
    for _ in 0..3 {
        let stale = task.spawn(poll_fn(|context| Poll::Ready(context.waker().clone()))).await.unwrap();
        assert!(!task.0.lock().is_running);
        stale.wake();
    }
}

/// Each thread waits for its echo, so no later message makes up for a lost wake-up. The handles are dropped at once.
#[test]
fn other_threads_wake_the_futures() {
    let runtime = Builder::new_multi_thread().worker_threads(2).build().unwrap();
    let _entered = runtime.enter();
    let task = SharedTask::default();
    std::thread::scope(|threads| {
        for _ in 0..3 {
            let (sender, mut requests) = mpsc::unbounded_channel::<u32>();
            let (echo, replies) = std::sync::mpsc::channel();
            drop(task.spawn(async move {
                while let Some(number) = requests.recv().await {
                    echo.send(number).unwrap();
                }
            }));
            threads.spawn(move || {
                for number in 0..500 {
                    sender.send(number).unwrap();
                    assert_eq!(replies.recv(), Ok(number));
                }
            });
        }
    });
}

#[test]
fn a_runtime_shutdown_drops_started_and_queued_futures() {
    let runtime = Builder::new_current_thread().build().unwrap();
    let task = SharedTask::default();
    let hold_the_queue = || {
        let held = task.clone();
        task.spawn(async move {
            pending::<()>().await;
            drop(held);
        })
    };
    let handles = runtime.block_on(async {
        let started = hold_the_queue();
        task.spawn(async {}).await.unwrap();
        [started, hold_the_queue()]
    });
    assert!(matches!(task.0.lock().work.front(), Some(Work::Start(_))));
    drop(runtime);
    assert_eq!(Arc::strong_count(&task.0), 1);
    for handle in handles {
        assert!(handle.now_or_never().unwrap().unwrap_err().is_cancelled());
    }
}
