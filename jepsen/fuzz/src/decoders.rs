//! The decoders of routes: CBOR, gzip and Sparkplug B.

use fleetline_batch::RecordRef;
use fleetline_routes::setting::{Decode, Route, Routing, Source};
use fleetline_routes::{Birth, Counts, Inputs, Message, Origin, Rules};
use fleetline_types::{Offset, PartitionId, TimestampMs};

use crate::{Seen, Target};

pub(crate) const CBOR: Target = Target {
    name: "route-cbor",
    about: "a CBOR body becomes JSON, or a dead letter with a reason",
    run: |data, seen| decode(Decode::Cbor, data, None, seen),
    seeds: || {
        hex(&[
            "a5616e220241ff63626967c2494000000000000000006164c48221196aae616c84f6f5fb3ff8000000000000\
    f97e00",
            "9f7f61616162fffa41ad999ac101ff",
        ])
    },
    len_max: 512,
    quick: 5_000,
};

pub(crate) const GZIP: Target = Target {
    name: "route-gzip",
    about: "a gzip body becomes JSON within the size limit, or a dead letter with a reason",
    run: |data, seen| decode(Decode::Gzip, data, None, seen),
    seeds: || hex(&["1f8b0800000000000203ab564a54b28a36d43334d051aa18264029b61600090505d6d7000000", "7b7d"]),
    len_max: 4096,
    quick: 2_000,
};

pub(crate) const SPARKPLUG: Target = Target {
    name: "route-sparkplug",
    about: "a Sparkplug payload becomes JSON or a dead letter, and a birth message survives being stored",
    run: sparkplug,
    seeds: || {
        hex(&[
            "0801120a0a01741000200150fb0112140a0362696710012004588080808080808080c001120c0a0166100220\
    09659a99ad41120a0a026f6e1003200b700112110a046c69737410042017820104ffff020012120a04626974\
    731005202082010503000000a0120c0a046e6f6e651006200c38011800",
            "08021205100050fb01120d1001588080808080808080c00112071002659a99ad411204100370011209100482\
    0104ffff0200120a100582010503000000a01204100638011801",
            "221253504256312e305f434f4d505245535345442a6f789ce3601612e762f5cd2fc92f52109ec4c82dc4cec5\
    5c5490abc0acc12864c0c5946b0812551752858b7a8970b1a7e6a587e66596087172f038b11aeae766e605fc\
    fcffff3fbf90221773716a89824017a3b81063a21063920493048f1237170bc7ffffcc5ccc468c1500267e18\
    d8",
            "080312170a054d6f746f72201392010b12070a0372706d2003280112300a026d31201392012712250a037270\
    6d200328014a140a07656e67556e69741209080c4205312f6d696e50f9ffffff0f12210a0373657420108a01\
    171201611201621802180c220b0a0408ffff030a03320178",
        ])
    },
    len_max: 512,
    quick: 5_000,
};

/// The input is its own birth message. It is also decoded with fixed aliases.
fn sparkplug(data: &[u8], seen: &mut Seen) {
    let own = Birth::of_payload(&data.to_vec().into()).ok();
    assert_eq!(own.as_ref().and_then(|birth| Birth::decode(&birth.encode())), own);
    let fixed =
        Birth::decode(br#"[["a",0,1],["b",1,4],["c",2,9],["d",3,33],["e",4,23],["f",5,32],["g",6,31]]"#);
    for birth in [own, fixed] {
        decode(Decode::Sparkplug, data, birth.as_ref(), seen);
    }
}

fn decode(format: Decode, body: &[u8], birth: Option<&Birth>, seen: &mut Seen) {
    let route = Route {
        source: Source::Topics,
        filter: "#".to_owned(),
        decode: Some(format),
        select: "$body AS body".to_owned(),
        endpoint_names: vec!["e".to_owned()],
        ..Route::default()
    };
    let rules = Rules::new(&Routing { routes: vec![route], ..Routing::default() }, "e", "hub").unwrap();
    let message = Message {
        origin: Origin::Topics,
        partition: PartitionId::of_topics(0),
        offset: Offset(0),
        enqueued: TimestampMs(0),
        record: RecordRef { device: b"spBv1.0/g/NDATA/e", body, ..RecordRef::default() }.alone().unwrap(),
    };
    let mut outputs = Vec::new();
    rules.evaluate(&message, Inputs { birth, ..Inputs::default() }, &mut outputs, &mut Counts::default());
    let [output] = &outputs[..] else { panic!("a message has {} outputs", outputs.len()) };
    match &output.defect {
        Some(reason) => {
            // These decoders write the JSON themselves. Only a decimal fraction can exceed the range of its numbers.
            let is_unparsed = reason.contains("not JSON") && !reason.contains("out of range");
            assert!(format == Decode::Gzip || !is_unparsed, "{reason}");
            seen.mark("defect", reason.chars().filter(|c| c.is_alphabetic()).count());
        }
        None => {
            assert_eq!(output.with_fields(|fields| fields.unwrap().member("body").is_some()), Ok(true));
            seen.count("bytes", output.body().len());
        }
    }
}

fn hex(samples: &[&str]) -> Vec<Vec<u8>> {
    let byte = |pair: &[u8]| u8::from_str_radix(std::str::from_utf8(pair).unwrap(), 16).unwrap();
    samples.iter().map(|sample| sample.as_bytes().chunks(2).map(byte).collect()).collect()
}
