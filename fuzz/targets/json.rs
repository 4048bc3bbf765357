//! Parses the first line as a JSON path and the rest as JSON text or CBOR, and then reads and writes at that
//! path. Every document must survive its text and a snapshot, and the recorded changes of a write must repeat
//! it.

#![no_main]

use quorate_data::collection::Collection;
use quorate_data::types::json::{
    Condition, Dialect, Document, Editor, Number, Path, Steps, Write, is_simple_path,
};

fn seed_corpus() -> Vec<Vec<u8>> {
    let members = String::from_iter((0..40).map(|n| format!(r#""m{n}":[0.1,0.2,0.3,0.4,0.6],"#)));
    let small = r#""a":[1,-2.5e3,{"b":"\u00e9\n","c":null}],"d":true"#;
    let paths = [
        "$",
        "a[2].b",
        "$..*",
        "$.new",
        "$['a',\"d\"][-1,0:2:1]",
        "$..[?(@.b=~'^.+' && !(@.c!=null) || @<=$.a[0])]",
    ];
    let texts = paths
        .iter()
        .flat_map(|path| ["", &members].map(|more| format!("{path}\n{{{more}{small}}}").into_bytes()));
    texts.chain([b"$.k[*]\n\xa1\x61k\x83\x29\xf9\x3c\0\xd8\x45\x44\x01\0\xff\xff".to_vec()]).collect()
}

fn check(document: &Document) {
    assert_eq!(Document::parse(&document.to_text()).as_ref(), Ok(document));
    let mut builder = Document::builder();
    assert!(document.fields_from(0).all(|field| builder.push(&field)));
    assert_eq!(builder.finish(0).expect("its own fields are valid").as_json(), Ok(document));
}

/// A small budget keeps the runs short.
fn steps() -> Steps {
    let mut steps = Steps::default();
    steps.charge(19_990_000).expect("that is within the limit");
    steps
}

fn run(data: &[u8]) -> Option<()> {
    let (text, rest) = data.split_at(data.iter().position(|byte| *byte == b'\n')?);
    let path = Path::parse_within(text, Dialect::Rfc9535, &mut steps()).ok()?;
    let mut document = Document::parse(rest).ok().or_else(|| Document::from_cbor(&rest[1..]))?;
    check(&document);
    assert!(path.find(document.root(), &mut steps()).ok()?.len() <= 1 || !is_simple_path(text));
    let write = match data.len() % 8 {
        0 => Write::Set(document.clone(), Condition::Always),
        1 => Write::Merge(document.clone()),
        2 => Write::Insert(Some(-1), Document::parse_elements(&[rest]).ok()?),
        3 => Write::Increment(Number::Signed(100)),
        4 => Write::Trim(1, -2),
        5 => Write::Pop(0),
        6 => Write::Clear,
        _ => Write::Delete,
    };
    let (mut plain, mut recording) = (Editor::new(Some(&document)), Editor::recording(Some(&document)));
    let results = plain.write(&path, &write, &mut steps()).ok()?;
    assert_eq!(recording.write(&path, &write, &mut Steps::unlimited()), Ok(results));
    let new = plain.into_document()?;
    check(&new);
    for step in recording.into_changes()? {
        assert!(document.apply(&Vec::from_iter(step.names.iter().map(Vec::as_slice)), &step.change));
    }
    assert_eq!(document, new);
    Some(())
}

libfuzzer_sys::fuzz_target!(init: quorate_fuzz::seeds(seed_corpus), |data: &[u8]| {
    run(data);
});
