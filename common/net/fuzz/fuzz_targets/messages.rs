//! Any bytes as a versioned value and as a description of an emulated network.
#![no_main]

use libfuzzer_sys::fuzz_target;
use net::{codec, wan::Matrix};
use serde::{Deserialize, Serialize};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Sample {
    Number(u64),
    Names(Vec<String>),
    Nested { inner: Option<Box<Sample>>, bytes: Vec<u8> },
}

fuzz_target!(|data: &[u8]| {
    if data.len() < 1000
        && let Ok(sample) = codec::decode::<Sample>(1, data, 1000)
    {
        let again = codec::encode(1, &sample).expect("a decoded value can be encoded");
        assert_eq!(
            codec::decode::<Sample>(1, &again, 4000).expect("and decoded again"),
            sample
        );
    }
    if let Ok(text) = std::str::from_utf8(data)
        && let Ok(matrix) = Matrix::parse(text)
    {
        let again = Matrix::parse(&matrix.to_string()).expect("a printed matrix can be parsed");
        assert_eq!(again.regions(), matrix.regions());
        assert_eq!(again.cuts(), matrix.cuts());
    }
});
