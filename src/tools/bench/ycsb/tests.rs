//! Tests of parsing and sampling operation mixes.

use super::*;
use crate::rng::WorkloadRng;

#[test]
fn mix_round_trips_through_text() {
    for text in ["get=95,put=5", "put", "get=1,put=2,delete=3,scan=4,range=5,rmw=6,insert=7,add=8"] {
        assert_eq!(text.parse::<OpMix>().unwrap().to_string(), text);
    }
    assert_eq!("get=5, put=5".parse::<OpMix>().unwrap(), OpMix { get: 5, put: 5, ..OpMix::default() });
}

#[test]
fn invalid_mix_error_suggests_a_remedy() {
    for (text, expected) in [
        ("read=5", "use one of get, put"),
        ("", "use one of get"),
        ("get=half", "whole numbers"),
        ("get=-1", "whole numbers"),
        ("get=1,get=2", "twice"),
    ] {
        let error = text.parse::<OpMix>().unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn operation_frequencies_match_their_weights() {
    let mix = OpMix { get: 70, put: 20, scan: 10, ..OpMix::default() };
    let mut rng = WorkloadRng::new(3, 0);
    let mut found = [0_u32; OpKind::ALL.len()];
    for _ in 0..100_000 {
        found[mix.sample(&mut rng).index()] += 1;
    }
    for kind in OpKind::ALL {
        let expected = mix.weight(kind) * 1000;
        assert!(
            found[kind.index()].abs_diff(expected) < 750,
            "{kind:?}: {} instead of {expected}",
            found[kind.index()]
        );
    }
}

#[test]
fn operation_indexes_match_and_workload_weights_sum_to_100() {
    for (index, kind) in OpKind::ALL.into_iter().enumerate() {
        assert_eq!(kind.index(), index);
    }
    for letter in ["a", "b", "c", "d", "e", "F"] {
        assert_eq!(YcsbWorkload::named(letter).unwrap().mix.total_weight(), 100, "{letter}");
    }
}
