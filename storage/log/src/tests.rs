//! Tests of the queue. They are not in its file, because the loom models compile that file a second time.

mod loom_models;

use crate::queue::ByteQueue;

/// A round takes at least one item and otherwise keeps to its limit; bytes are given back.
#[test]
fn rounds_keep_to_their_bound() {
    let queue = ByteQueue::new(100, false);
    for (item, bytes) in [(1, 60), (2, 30), (3, 30), (4, 500)] {
        queue.reserve(bytes);
        queue.push(item, bytes).unwrap();
    }
    assert_eq!(queue.waiting(), (4, 620));
    assert_eq!(queue.take(100, false), vec![1, 2]);
    assert_eq!(queue.take(100, false), vec![3]);
    assert_eq!(queue.take(100, false), vec![4]);
    assert_eq!(queue.waiting(), (0, 0));
    queue.reserve(7);
    queue.cancel(7);
    queue.close();
    queue.reserve(9);
    assert_eq!(queue.push(5, 9), Err(5));
    assert_eq!(queue.waiting(), (0, 0));
    assert!(queue.take(100, true).is_empty());
}
