//! Tests of how a share divides its messages.

use std::sync::Arc;

use fleetline_batch::BatchReader;
use fleetline_topics::Message;
use fleetline_topics::message::Outgoing;
use fleetline_types::TimestampMs;

use super::*;
use crate::shared_subscriptions::parked_topics::PARKED_MAX;

const P: PartitionId = PartitionId(PartitionId::TOPICS);

fn message_at(topic: &str, offset: u64) -> SharedMessage {
    let batch =
        Outgoing { topic, qos: 2, payload: b"1", ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
    let record = BatchReader::new(batch).unwrap().next().unwrap().unwrap();
    SharedMessage::new(P, Arc::new(Message::new(Offset(offset), TimestampMs(1), record)))
}

/// Fetches for a QoS 1 member that holds all its in-flight messages.
fn ask(share: &mut Dispatcher, client: &str, room: usize) -> oneshot::Receiver<Vec<SharedMessage>> {
    let has =
        share.in_flight.iter().filter(|(_, (to, _))| to == client).map(|(position, _)| *position).collect();
    share.ask(&Fetch { client, room, is_once: false, has })
}

/// The messages that a member of QoS 2 gets at once.
fn fetch_qos2(share: &mut Dispatcher, client: &str, has: &[u64]) -> Vec<u64> {
    let mut receiver = share.ask(&Fetch { client, room: 1000, is_once: true, has: at(has) });
    share.distribute();
    offsets(&mut receiver)
}

fn progress(next: u64, done: &[u64], open: &[u64]) -> Progress {
    Progress { next: Offset(next), done: done.to_vec(), open: open.to_vec() }
}

fn offsets(receiver: &mut oneshot::Receiver<Vec<SharedMessage>>) -> Vec<u64> {
    receiver.try_recv().unwrap_or_default().iter().map(|next| next.message.offset.0).collect()
}

fn at(offsets: &[u64]) -> BTreeSet<Position> {
    offsets.iter().map(|offset| (P, Offset(*offset))).collect()
}

/// Waiting members share the messages. A topic stays with a member as long as that member has messages of it.
#[test]
fn members_share_messages_in_order_per_topic() {
    let mut share = Dispatcher::default();
    for (offset, topic) in ["a", "b", "a", "b", "c"].into_iter().enumerate() {
        share.push(message_at(topic, offset as u64));
    }
    let mut one = ask(&mut share, "one", 2);
    let mut other = ask(&mut share, "other", 1);
    share.distribute();
    assert_eq!((offsets(&mut one), offsets(&mut other)), (vec![0, 2], vec![1]));
    let mut third = ask(&mut share, "third", 9);
    share.distribute();
    assert_eq!(offsets(&mut third), [4], "offset 3 waits for the member that has offset 1");
    share.done(at(&[1]).into_iter());
    let mut third = ask(&mut share, "third", 9);
    share.distribute();
    assert_eq!(offsets(&mut third), [3]);
    assert_eq!(share.progress(P, Offset(5)), progress(0, &[1], &[]));
    share.done(at(&[0, 2, 3, 4]).into_iter());
    assert_eq!(share.progress(P, Offset(5)), progress(5, &[], &[]));
    assert!(share.topics.is_empty() && share.in_flight.is_empty() && share.bytes == 0);
}

/// Messages that a member loses or leaves go to other members, in order. Finished messages stay finished.
#[test]
fn messages_of_a_departed_member_go_to_other_members() {
    let mut share = Dispatcher::default();
    (0..4).for_each(|offset| share.push(message_at("a", offset)));
    let mut one = ask(&mut share, "one", 3);
    share.distribute();
    assert_eq!(offsets(&mut one), [0, 1, 2]);
    share.reconcile("one", &at(&[0, 1]));
    drop(ask(&mut share, "nobody", 9));
    let mut other = ask(&mut share, "other", 9);
    share.distribute();
    assert_eq!(offsets(&mut other), [0; 0], "the first member holds the topic");
    share.done(at(&[0]).into_iter());
    share.leave("one");
    share.distribute();
    assert_eq!(offsets(&mut other), [1, 2, 3]);
}

/// A new coordinator continues, and members keep their messages.
#[test]
fn a_new_coordinator_resumes_the_share() {
    let mut share = Dispatcher::default();
    share.resume(P, Offset(5), &[6]);
    share.push(message_at("a", 5));
    share.reconcile("one", &at(&[3, 5, 7]));
    (6..9).for_each(|offset| share.push(message_at("b", offset)));
    let mut other = ask(&mut share, "other", 9);
    share.distribute();
    assert_eq!(offsets(&mut other), [0; 0], "the first member has offset 7, so offset 8 waits for it");
    assert_eq!(share.progress(P, Offset(9)), progress(5, &[6], &[]));
    share.done(at(&[3, 5, 7]).into_iter());
    share.distribute();
    assert_eq!(offsets(&mut other), [8]);
    assert_eq!(share.progress(P, Offset(9)), progress(8, &[], &[]));
}

/// A QoS 2 message that may have reached a member goes to no other member, unless the member hasn't begun to deliver it.
#[test]
fn bound_messages_wait_for_their_member() {
    let mut share = Dispatcher::default();
    (0..3).for_each(|offset| share.push(message_at("a", offset)));
    assert_eq!(fetch_qos2(&mut share, "one", &[]), [0, 1, 2]);
    assert_eq!(fetch_qos2(&mut share, "one", &[0]), [1, 2], "the answer was lost");
    share.leave("one");
    share.push(message_at("a", 3));
    assert_eq!(fetch_qos2(&mut share, "other", &[]), [3], "its topic doesn't wait");
    assert_eq!(share.progress(P, Offset(4)), progress(4, &[], &[]));
    share.release("one", &at(&[0, 1]));
    share.leave("one");
    assert_eq!(fetch_qos2(&mut share, "other", &[3]), [2]);
    assert_eq!(fetch_qos2(&mut share, "one", &[0]), [1]);
    share.done(at(&[0, 2, 3]).into_iter());
    assert_eq!((share.abandon("one"), fetch_qos2(&mut share, "other", &[])), (1, vec![]));
    assert!(
        share.topics.is_empty() && share.in_flight.is_empty() && share.bound.is_empty() && share.bytes == 0
    );
}

/// A member at its limit gets the next message as soon as it has finished one.
#[test]
fn bound_messages_of_a_member_are_limited() {
    let mut share = Dispatcher::default();
    (0..=BOUND_MAX as u64).for_each(|offset| share.push(message_at("a", offset)));
    let has = at(&fetch_qos2(&mut share, "one", &[]));
    assert_eq!(has.len(), BOUND_MAX);
    let mut receiver = share.ask(&Fetch { client: "one", room: 9, is_once: true, has });
    share.distribute();
    assert_eq!(offsets(&mut receiver), [0; 0]);
    share.done(at(&[0]).into_iter());
    share.distribute();
    assert_eq!(offsets(&mut receiver), [BOUND_MAX as u64]);
}

/// Absent members keep their bound messages. They neither fill the share's document nor stop new members.
#[test]
fn bound_messages_of_all_members_are_limited() {
    let mut share = Dispatcher::default();
    (0..2000).for_each(|offset| share.push(message_at("a", offset)));
    let full = ALL_BOUND_MAX / BOUND_MAX;
    for number in 0..full + 3 {
        let client = number.to_string();
        assert_eq!(
            fetch_qos2(&mut share, &client, &[]).len(),
            if number < full { BOUND_MAX } else { BOUND_MIN }
        );
        share.leave(&client);
    }
}

/// The document lists one stuck message instead of all finished messages after it. The next coordinator dispatches it once.
#[test]
fn the_document_lists_a_stuck_message() {
    let mut share = Dispatcher::default();
    let end = DONE_MAX as u64 + 2;
    share.push(message_at("a", 0));
    share.done((1..end).map(|offset| (P, Offset(offset))));
    assert_eq!(share.progress(P, Offset(end)), progress(end, &[], &[0]));
    assert_eq!(share.progress(P, Offset(end)), progress(end, &[], &[0]));
    let mut next = Dispatcher::default();
    next.resume(P, Offset(end), &[]);
    next.restore(message_at("a", 0), None);
    next.restore(message_at("b", end), Some("one"));
    (end..end + 2).for_each(|offset| next.push(message_at("b", offset)));
    assert_eq!(
        (fetch_qos2(&mut next, "other", &[]), fetch_qos2(&mut next, "one", &[])),
        (vec![0, end + 1], vec![end])
    );
}

#[test]
fn a_work_queue_gives_one_topic_to_all_members() {
    let mut share = Dispatcher { mode: ShareMode::WorkQueue, ..Dispatcher::default() };
    (0..6).for_each(|offset| share.push(message_at("jobs", offset)));
    let mut workers = ["a", "b", "c"].map(|name| ask(&mut share, name, 1));
    share.distribute();
    assert_eq!(workers.each_mut().map(offsets), [[0], [1], [2]]);
    share.done(at(&[1]).into_iter());
    let mut busy = ask(&mut share, "a", 1);
    let mut idle = ask(&mut share, "b", 1);
    share.distribute();
    assert_eq!((offsets(&mut idle), offsets(&mut busy)), (vec![3], vec![4]), "the idle member comes first");
}

#[test]
fn members_that_never_acknowledge_hold_a_limited_number() {
    let mut share = Dispatcher { mode: ShareMode::WorkQueue, ..Dispatcher::default() };
    (0..2000).for_each(|offset| share.push(message_at("jobs", offset)));
    let taken = ["a", "b", "c", "d", "e"].map(|name| {
        let mut receiver = ask(&mut share, name, 2000);
        share.distribute();
        offsets(&mut receiver).len()
    });
    assert_eq!(taken, [HELD_MAX, HELD_MAX, HELD_MAX, HELD_MAX, HELD_MIN]);
}

/// A coordinator with order per topic, and the log that it reads.
struct Coordinator {
    share: Dispatcher,
    log: Vec<SharedMessage>,
    position: usize,
}

impl Coordinator {
    const PAGE: usize = 300;

    fn new(log: Vec<SharedMessage>) -> Coordinator {
        let mut share = Dispatcher::default();
        share.resume(P, Offset(0), &[]);
        Coordinator { share, log, position: 0 }
    }

    fn page(&self, from: usize) -> (Vec<SharedMessage>, usize) {
        let end = self.log.len().min(from + Coordinator::PAGE);
        (self.log[from..end].to_vec(), end)
    }

    /// Lets a member ask, and reads the log until it is answered or nothing more can be read.
    fn serve(&mut self, client: &str, room: usize) -> Vec<u64> {
        let mut receiver = ask(&mut self.share, client, room);
        loop {
            self.share.distribute();
            let given = offsets(&mut receiver);
            if !given.is_empty() {
                return given;
            }
            if let Some(reload) = self.share.next_reload() {
                let (page, end) = self.page(reload.from.0 as usize);
                self.share.reloaded(&reload, page.into_iter(), Offset(end as u64));
            } else if self.share.has_room() && self.position < self.log.len() {
                let (page, end) = self.page(self.position);
                page.into_iter().for_each(|next| self.share.push(next));
                self.position = end;
            } else {
                return Vec::new();
            }
            assert!(self.share.queue.len() <= QUEUE_MAX + Coordinator::PAGE);
        }
    }

    /// Another node resumes from the share's document.
    fn fail_over(&mut self) {
        let Progress { next, done, open } = self.share.progress(P, Offset(self.position as u64));
        let mut share = Dispatcher::default();
        share.resume(P, next, &done);
        open.iter().for_each(|offset| share.restore(self.log[*offset as usize].clone(), None));
        self.share.parked().for_each(|(topic, from)| share.restore_parked(topic, from));
        for client in self.share.held.keys() {
            let has = self
                .share
                .in_flight
                .iter()
                .filter(|(_, (to, _))| to == client)
                .map(|(position, _)| *position);
            share.reconcile(client, &has.collect());
        }
        (self.share, self.position) = (share, next.0 as usize);
    }
}

/// One member acknowledges nothing. The other member gets all other topics, and later the stuck topic in order. No message is
/// dispatched twice, however often the coordinator changes.
#[test]
fn a_stuck_member_holds_up_only_its_own_topic() {
    const COUNT: u64 = 6000;
    let is_other = |offset: &u64| offset % 7 == 3 && *offset > 1500;
    for failover_every in [1, 2, 5, 17, usize::MAX] {
        let topic =
            |offset: u64| if is_other(&offset) { format!("other/{}", offset % 5) } else { "stuck".into() };
        let mut coordinator =
            Coordinator::new((0..COUNT).map(|offset| message_at(&topic(offset), offset)).collect());
        assert_eq!(coordinator.serve("stuck", 3), [0, 1, 2]);
        let drain = |coordinator: &mut Coordinator| {
            let mut all = Vec::new();
            for round in 1.. {
                let given = coordinator.serve("free", 32);
                if given.is_empty() {
                    break;
                }
                coordinator.share.done(at(&given).into_iter());
                all.extend(given);
                if round % failover_every == 0 {
                    coordinator.fail_over();
                }
            }
            all
        };
        assert_eq!(
            drain(&mut coordinator),
            (0..COUNT).filter(is_other).collect::<Vec<_>>(),
            "{failover_every}"
        );
        let (held, behind) = coordinator.share.backlog("stuck");
        assert!(held == 3 && behind > 5000, "{held} {behind}");
        coordinator.share.leave("stuck");
        let rest: Vec<u64> = (0..COUNT).filter(|offset| !is_other(offset)).collect();
        assert_eq!(drain(&mut coordinator), rest, "{failover_every}");
        assert_eq!(coordinator.share.progress(P, Offset(COUNT)), progress(COUNT, &[], &[]));
        assert!(coordinator.share.parked.is_empty() && coordinator.share.held.is_empty());
    }
}

/// Stuck members hold more topics than can be parked. The other topics' messages fill the queue, and the share stops reading.
/// Afterwards every message arrives once, in the order of its topic.
#[test]
fn no_message_is_lost_beyond_the_limit_of_parked_topics() {
    const TOPICS: u64 = 600;
    const COUNT: u64 = 12 * TOPICS;
    const STUCK: [&str; 3] = ["a", "b", "c"];
    for fails_over in [false, true] {
        let log = (0..COUNT).map(|offset| message_at(&format!("t/{}", offset % TOPICS), offset));
        let mut coordinator = Coordinator::new(log.collect());
        for client in STUCK {
            let mut room = TOPICS as usize / STUCK.len();
            while room > 0 {
                let given = coordinator.serve(client, room).len();
                assert!(given > 0);
                room -= given;
            }
        }
        assert_eq!(coordinator.serve("free", 32), [0; 0]);
        if fails_over {
            coordinator.fail_over();
            assert_eq!(coordinator.serve("free", 32), [0; 0]);
        }
        assert_eq!(coordinator.share.parked().count(), PARKED_MAX);
        assert!(!coordinator.share.has_room() && coordinator.position < COUNT as usize);

        STUCK.iter().for_each(|client| coordinator.share.leave(client));
        let mut all = Vec::new();
        while let given = coordinator.serve("free", 32)
            && !given.is_empty()
        {
            coordinator.share.done(at(&given).into_iter());
            all.extend(given);
        }
        // The sort is stable, so it keeps the order of delivery within a topic.
        all.sort_by_key(|offset| offset % TOPICS);
        let expected = (0..TOPICS).flat_map(|topic| (topic..COUNT).step_by(TOPICS as usize));
        assert_eq!(all, expected.collect::<Vec<_>>(), "fails over: {fails_over}");
        assert!(coordinator.share.parked.is_empty());
    }
}

#[test]
fn waiting_messages_do_not_keep_their_batches_in_memory() {
    let batch = Outgoing { topic: "a", qos: 1, ..Outgoing::default() }.batch(TimestampMs(1)).unwrap();
    let at_offset = |offset| {
        let record = BatchReader::new(batch.clone()).unwrap().next().unwrap().unwrap();
        SharedMessage::new(P, Arc::new(Message::new(Offset(offset), TimestampMs(1), record)))
    };
    let mut share = Dispatcher::default();
    share.restore(at_offset(0), Some("bound"));
    share.reconcile("claiming", &at(&[1]));
    (1..3).for_each(|offset| share.push(at_offset(offset)));
    assert_eq!((share.bound.len(), share.in_flight.len(), share.queue.len()), (1, 1, 1));
    assert!(batch.is_unique());
}
