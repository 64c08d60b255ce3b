//! The stored form of the catalog, and its rules.

use super::*;

const DEFAULT: StreamRetention = StreamRetention { time_ms: None, bytes: None, keep_all: false };

/// The stream 0 is deleted.
fn catalog() -> StreamCatalog {
    let mut catalog = StreamCatalog::default();
    catalog.add("old", 1, DEFAULT).unwrap();
    let retention = StreamRetention { time_ms: Some(0x1234), bytes: Some(1 << 24), keep_all: true };
    catalog.add("Ab", 3, retention).unwrap();
    catalog.add("c", 64, DEFAULT).unwrap();
    catalog.remove("OLD").unwrap();
    catalog
}

#[test]
fn the_stored_form_is_pinned() {
    let parts: [&[u8]; 7] = [
        &[1, 3, 0, 0, 0],
        &[1, 0, 0, 0, 3, 1],
        &[0x34, 0x12, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0],
        b"\x02Ab",
        &[2, 0, 0, 0, 64, 0],
        &[0; 16],
        b"\x01c",
    ];
    let stored = parts.concat();
    assert_eq!(catalog().encode(), stored);
    assert_eq!(StreamCatalog::decode(&stored), Some(catalog()));
    assert_eq!(StreamCatalog::decode(b""), Some(StreamCatalog::default()));
    assert_eq!(StreamCatalog::decode(&stored[..stored.len() - 1]), None);
    // A later version, a number that wasn't issued, numbers out of order, and impossible partition counts.
    for (position, value) in [(0, 3), (1, 2), (5, 2), (9, 0), (9, 65)] {
        let mut changed = stored.clone();
        changed[position] = value;
        assert_eq!(StreamCatalog::decode(&changed), None, "byte {position}");
    }
}

#[test]
fn a_number_is_never_reused() {
    let before = catalog();
    assert_eq!([0, 1, 3].map(|number| before.is_deleted(number)), [true, false, false]);
    let mut after = before.clone();
    after.remove("c").unwrap();
    assert_eq!(after.add("c", 1, DEFAULT).unwrap().number, 3);
    assert!(after.may_follow(&before) && !before.may_follow(&after));

    let mut resized = before.clone();
    resized.streams[0].partitions = 4;
    assert!(!resized.may_follow(&before));
    let mut revived = before.clone();
    revived.streams[0].number = 0;
    assert!(!revived.may_follow(&before));
}

#[test]
fn invalid_streams_change_nothing() {
    let mut catalog = catalog();
    for name in ["", ".", "..", "a b", "a/b", "é", "n".repeat(NAME_BYTES_MAX + 1).as_str()] {
        assert!(matches!(catalog.add(name, 1, DEFAULT), Err(StreamError::InvalidName(_))), "{name}");
    }
    assert!(matches!(catalog.add("aB", 1, DEFAULT), Err(StreamError::Exists(_))));
    for partitions in [0, 65] {
        assert!(matches!(catalog.add("d", partitions, DEFAULT), Err(StreamError::InvalidPartitions(_))));
    }
    for retention in
        [StreamRetention { time_ms: Some(999), ..DEFAULT }, StreamRetention { bytes: Some(0), ..DEFAULT }]
    {
        assert!(matches!(catalog.add("d", 1, retention), Err(StreamError::InvalidRetention(_))));
        assert!(matches!(catalog.set_retention("c", retention), Err(StreamError::InvalidRetention(_))));
    }
    assert!(matches!(catalog.remove("old"), Err(StreamError::NotFound(_))));
    assert_eq!(catalog, self::catalog());
}

#[test]
fn the_hub_limits_the_sum_of_partitions() {
    let mut catalog = StreamCatalog::default();
    for number in 0..HUB_PARTITIONS_MAX / 64 {
        catalog.add(&format!("s{number}"), 64, DEFAULT).unwrap();
    }
    assert!(matches!(catalog.add("more", 1, DEFAULT), Err(StreamError::Limit(_))));
    catalog.remove("s0").unwrap();
    assert!(catalog.add("more", 1, DEFAULT).is_ok());
}

#[test]
fn partitions_and_groups_lead_back_to_their_stream() {
    let catalog = catalog();
    let stream = catalog.get("ab").unwrap();
    assert_eq!(catalog.of_partition(stream.partition(2).unwrap()), Some(stream));
    assert_eq!((stream.partition(3), catalog.of_partition(PartitionId::of_stream(1, 3))), (None, None));
    let group = stream.group_name("a/b");
    assert_eq!((split_group(&group), group_partitions(&group)), (Some((1, "a/b")), Some(3)));
    assert_eq!(group_coordinator(&group, 16), PartitionId::of_stream(1, 0));
    for other in ["$Default", "$stream/1/g", "$stream/4000000000/1/g", "$stream/1/65/g"] {
        assert!(group_coordinator(other, 16).is_of_devices(), "{other}");
    }
}

const NOW_MS: u64 = 1_800_000_000_000;

/// One restore per second for an hour, from backups that know different numbers.
#[test]
fn restores_leave_room_for_the_lost_streams_and_for_each_other() {
    let restore = |second: u64| {
        let known = (second % 3) as u32 * 100_000;
        let number = number_after_loss(known, NOW_MS + second * 1000);
        assert!(number >= known + 65_536, "{number} after {known}");
        number
    };
    let mut numbers: Vec<u32> = (0..3600).map(restore).collect();
    numbers.sort_unstable();
    assert!(numbers.windows(2).all(|pair| pair[1] - pair[0] >= 64));
}

#[test]
fn repeated_recoveries_leave_numbers_for_new_streams() {
    let mut next = 0;
    for recovery in 0..200 {
        let number = number_after_loss(next, NOW_MS + recovery * 5000);
        assert!(number > next + 512, "recovery {recovery}");
        next = number;
    }
    assert!(NUMBERS_END - next > 50_000, "{next}");
    assert_eq!(number_after_loss(NUMBERS_END, u64::MAX), NUMBERS_END);
}

#[test]
fn the_stored_form_with_origins_is_pinned() {
    let mut restored = catalog();
    restored.begin_origin(0x1234);
    let head = [2, 3, 0, 0, 0, 1, 0, 3, 0, 0, 0, 0x34, 0x12, 0, 0, 0, 0, 0, 0];
    let stored = [&head[..], &catalog().encode()[5..]].concat();
    assert_eq!(restored.encode(), stored);
    assert_eq!(StreamCatalog::decode(&stored).as_ref(), Some(&restored));
    assert_eq!(StreamCatalog { origins: Vec::new(), ..restored }, catalog());
}

#[test]
fn streams_keep_their_origins_and_unused_origins_are_forgotten() {
    let mut catalog = catalog();
    catalog.begin_origin(10);
    let number = catalog.add("d", 1, DEFAULT).unwrap().number;
    let before = catalog.clone();
    (11..20).for_each(|time| catalog.begin_origin(time));
    assert_eq!([number - 1, number, number + 1].map(|number| catalog.origin_of(number)), [0, 10, 19]);
    assert_eq!(catalog.origins.len(), 2);
    assert!(catalog.may_follow(&before));
    assert!(!StreamCatalog { origins: Vec::new(), ..catalog }.may_follow(&before));
}

#[test]
fn configs_precede_the_stored_form_and_end_with_their_stream() {
    let configs = |value: String| StreamConfigs::from([("k".to_owned(), value)]);
    let mut configured = catalog();
    configured.set_configs("ab", configs("vw".into())).unwrap();
    let head = [128, 1, 0, 1, 0, 0, 0, 1, 0, b'k', 2, 0, b'v', b'w'];
    let stored = [&head[..], &catalog().encode()[..]].concat();
    assert_eq!(configured.encode(), stored);
    assert_eq!(StreamCatalog::decode(&stored).as_ref(), Some(&configured));
    assert_eq!(StreamCatalog::decode(&head), None);
    assert_eq!(configured.clone().without_configs(), catalog());
    assert!(configured.set_configs("ab", configs("v".repeat(3000))).is_err());
    configured.remove("ab").unwrap();
    assert!(!configured.has_configs());
}

#[test]
fn only_a_size_that_the_owner_has_set_shortens_the_time_that_the_owner_has_set() {
    let (time_ms, bytes) = (Some(RETENTION_MS_MAX), Some(1 << 20));
    for (retention, refuses) in [
        (DEFAULT, [false, false]),
        (StreamRetention { time_ms, ..DEFAULT }, [false, true]),
        (StreamRetention { bytes, ..DEFAULT }, [false, false]),
        (StreamRetention { time_ms, bytes, keep_all: false }, [false, false]),
        (StreamRetention { time_ms, bytes, keep_all: true }, [true, true]),
    ] {
        assert_eq!([5, 6].map(|level| retention.refuses_when_full(level)), refuses, "{retention:?}");
    }
}

#[test]
fn an_adopted_size_is_marked_until_the_owner_sets_the_retention() {
    let mut catalog = StreamCatalog::default();
    for name in ["first", "second"] {
        let stream = catalog.add(name, 1, StreamRetention { time_ms: Some(5000), ..DEFAULT }).unwrap();
        catalog.adopt_size(stream.number, 1 << 30);
    }
    let mut catalog = StreamCatalog::decode(&catalog.encode()).unwrap();
    let adopted = catalog.get("first").unwrap().retention;
    assert_eq!(adopted.bytes, Some(1 << 30));
    catalog.set_retention("first", adopted).unwrap();
    assert!(catalog.with_adopted_size().map(|stream| stream.name.as_str()).eq(["second"]));
    assert_eq!(catalog.configs_of(0), None);
}
