//! Records of a partition, and the search among them.

use fleetline_console::limits::SCAN_RECORDS_MAX;
use fleetline_types::PartitionId;
use http::Method;
use serde_json::{Value, json};

use crate::integration::world::World;

fn bodies(answer: &Value) -> Vec<Value> {
    answer["records"].as_array().unwrap().iter().map(|record| record["body"].clone()).collect()
}

/// Records come oldest first, filtered by a text in the key, the body or a property. The next page continues at `next`.
#[tokio::test]
async fn found_by_text() {
    let world = World::new();
    let partition = world.hub.partition_of("plane");
    for number in 0..6 {
        let body = number.to_string();
        world.store(partition, &[("other", b"\"x\""), ("plane", body.as_bytes())]);
    }
    let get = |query: String| {
        let path = format!("records?partition={}&{query}", partition.0);
        let world = &world;
        async move { world.get(&path).await }
    };
    let all = get(String::new()).await;
    assert_eq!((bodies(&all).len(), &all["next"]), (12, &Value::Null));
    assert_eq!(all["records"][1]["key"], "plane");
    let of_plane = get("q=plane&limit=4".to_owned()).await;
    assert_eq!(bodies(&of_plane), [0, 1, 2, 3]);
    let rest = get(format!("q=plane&offset={}", of_plane["next"])).await;
    assert_eq!((bodies(&rest), &rest["next"]), (vec![json!(4), json!(5)], &Value::Null));
    assert_eq!(bodies(&get("q=nothing".to_owned()).await).len(), 0);
    assert_eq!(bodies(&get("q=test&limit=1".to_owned()).await), ["x"], "a property has it");
}

/// A search stops at its limit, and returns the offset at which to continue.
#[tokio::test]
async fn bounded() {
    let world = World::new();
    let partition = world.hub.partition_of("plane");
    let others = vec![("other", &b"x"[..]); 8_000];
    for _ in 0..10 {
        world.store(partition, &others);
    }
    let answer = world.get(&format!("records?partition={}&q=needle", partition.0)).await;
    assert_eq!(answer["scanned"]["records"], SCAN_RECORDS_MAX);
    assert_eq!(answer["next"], SCAN_RECORDS_MAX);
}

/// The bodies of all pages of the newest records.
async fn newest(world: &World, query: &str) -> Vec<Value> {
    let mut found = Vec::new();
    let mut before = String::new();
    loop {
        let page = world.get(&format!("newest-records?{query}&before={before}")).await;
        assert_eq!(page["unavailable"], json!([]));
        found.extend(bodies(&page));
        match page["next"].as_str() {
            Some(next) => before = next.to_owned(),
            None => return found,
        }
    }
}

/// Pages of any size return each record once, newest first, from unevenly filled partitions with equal times.
#[tokio::test]
async fn newest_of_all_partitions() {
    let world = World::new();
    assert!(newest(&world, "").await.is_empty());
    let mut count = 0;
    for round in 0..12 {
        // Partition 0 stays empty.
        for (partition, records) in [(1, 3), (2, usize::from(round % 4 == 0))] {
            for _ in 0..records {
                let key = if count % 5 == 0 { "fifth" } else { "plane" };
                world.store(PartitionId(partition), &[(key, count.to_string().as_bytes())]);
                count += 1;
            }
        }
        world.hub.advance(1);
    }
    let all: Vec<i32> = (0..count).rev().collect();
    for limit in [1, 2, 7, 39, 100] {
        assert_eq!(newest(&world, &format!("limit={limit}")).await, all, "{limit}");
    }
    assert_eq!(newest(&world, "q=fifth&limit=3").await, [35, 30, 25, 20, 15, 10, 5, 0]);
    assert_eq!(newest(&world, "partition=2").await, [29, 16, 3]);
    for (query, status) in [("before=x", 400), ("partition=3", 404), ("partition=4294967296", 404)] {
        let path = format!("newest-records?{query}");
        assert_eq!(world.ask("service", Method::GET, &path, "").await.0, status, "{query}");
    }
}

/// The time includes its own millisecond, in every partition and on every page.
#[tokio::test]
async fn newest_up_to_a_time() {
    let world = World::new();
    let mut times = Vec::new();
    for number in 0..9_u32 {
        world.store(PartitionId(number % 3), &[("plane", number.to_string().as_bytes())]);
        let page = world.get("newest-records?limit=1").await;
        times.push(page["next"].as_str().unwrap().split('.').next().unwrap().to_owned());
        world.hub.advance(1);
    }
    for limit in [1, 100] {
        assert_eq!(newest(&world, &format!("until={}&limit={limit}", times[3])).await, [3, 2, 1, 0]);
    }
    assert_eq!(newest(&world, &format!("until={}&partition=0", times[8])).await, [6, 3, 0]);
    assert_eq!(world.ask("service", Method::GET, "newest-records?until=noon", "").await.0, 400);
}

#[tokio::test]
async fn newest_of_one_key() {
    let world = World::new();
    world.store(PartitionId(1), &[("pump-1", b"1"), ("pump-10", b"2"), ("pump-1", b"3"), ("x", b"pump-1")]);
    assert_eq!(newest(&world, "key=pump-1&limit=1").await, [3, 1]);
    assert_eq!(newest(&world, "key=pump-1&q=3").await, [3]);
}

/// An old match in a quiet partition isn't returned before a newer match deep inside a busy partition.
#[tokio::test]
async fn newest_search_is_bounded_and_ordered() {
    let world = World::new();
    world.store(PartitionId(0), &[("needle", b"1")]);
    world.hub.advance(1);
    world.store(PartitionId(1), &[("needle", b"2")]);
    for _ in 0..10 {
        world.store(PartitionId(1), &vec![("other", &b"x"[..]); 8_000]);
    }
    let first = world.get("newest-records?q=needle").await;
    assert!(first["scanned"]["records"].as_u64().unwrap() <= SCAN_RECORDS_MAX);
    assert!(bodies(&first).is_empty());
    assert_eq!(newest(&world, "q=needle").await, [2, 1]);
}

/// A partition without a leader is reported, and the other partitions are still shown.
#[tokio::test]
async fn newest_with_an_unavailable_partition() {
    let world = World::new();
    world.store(PartitionId(0), &[("plane", b"1")]);
    world.hub.lead(PartitionId(2), None);
    let page = world.get("newest-records").await;
    assert_eq!(bodies(&page), [1]);
    assert_eq!(page["unavailable"][0]["partition"], 2);
}

/// Every view shows the records on both sides of lost records, also if a whole page is lost.
#[tokio::test]
async fn lost_records_hide_no_others() {
    let world = World::new();
    let partition = world.hub.partition_of("plane");
    (0..12).for_each(|number| world.tell("plane", &number.to_string()));
    for lost in [2..5, 5..8, 10..12] {
        world.hub.lose_records(partition.0, lost);
    }
    assert_eq!(bodies(&world.get(&format!("records?partition={}", partition.0)).await), [0, 1, 8, 9]);
    for limit in [1, 3, 20] {
        assert_eq!(newest(&world, &format!("limit={limit}")).await, [9, 8, 1, 0], "{limit}");
    }
}

#[tokio::test]
async fn a_search_does_not_find_hidden_secrets() {
    let world = World::new();
    let body = r#"{"registryCredentials":{"acr":{"username":"anna","password":"hunter2"}}}"#;
    world.store(PartitionId(0), &[("edge", body.as_bytes())]);
    assert_eq!(newest(&world, "q=hunter").await.len(), 1);
    world.hub.set(|settings| {
        settings.policies.get_mut("service").unwrap().actions = vec!["events/read".to_owned()];
    });
    for (text, count) in [("anna", 1), ("hunter", 0)] {
        assert_eq!(newest(&world, &format!("q={text}")).await.len(), count, "{text}");
        assert_eq!(bodies(&world.get(&format!("records?q={text}")).await).len(), count, "{text}");
    }
}

#[tokio::test]
async fn a_search_finds_plain_text_beside_a_hidden_secret() {
    let world = World::new();
    let body = "download failed: https://hub.example/updates/7/pump?sig=hunter2";
    world.store(PartitionId(0), &[("pump", body.as_bytes())]);
    world.hub.set(|settings| {
        settings.policies.get_mut("service").unwrap().actions = vec!["events/read".to_owned()];
    });
    for (text, count) in [("failed", 1), ("hunter", 0)] {
        assert_eq!(newest(&world, &format!("q={text}")).await.len(), count, "{text}");
    }
}

#[tokio::test]
async fn the_original_text_reveals_no_hidden_secret() {
    let world = World::new();
    let body = r#"{"registry\u0043redentials":{"acr":{"username":"anna","password":"hunter2"}}}"#;
    world.store(PartitionId(0), &[("edge", body.as_bytes())]);
    world.hub.set(|settings| {
        settings.policies.get_mut("service").unwrap().actions = vec!["events/read".to_owned()];
    });
    let page = world.get("newest-records").await.to_string();
    assert!(page.contains("anna") && !page.contains("hunter2"), "{page}");
}

#[tokio::test]
async fn a_json_body_keeps_its_text() {
    let world = World::new();
    let text = r#"{"z": 1.10, "a": 123456789012345678901234567890}"#;
    world.store(PartitionId(0), &[("plane", text.as_bytes())]);
    assert_eq!(world.get("newest-records").await["records"][0]["text"], text);
}
