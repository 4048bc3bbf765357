//! Compares documents with a plain model, and checks their formats and limits.

mod model;

use std::panic::catch_unwind;

use quorate_inject::{Bug, inject};

use super::*;
use crate::collection::Collection;
use crate::random::Random;

fn parse(text: &str) -> Document {
    Document::parse(text.as_bytes()).unwrap()
}

fn from_fields<'a>(mut fields: impl Iterator<Item = &'a [u8]>) -> Option<Document> {
    let mut builder = Document::builder();
    fields.all(|field| builder.push(field)).then(|| builder.finish(0))??.as_json().ok().cloned()
}

fn real_write(write: &model::Write) -> Write {
    use model::Write::*;
    match *write {
        Set(ref value) => Write::Set(parse(&value.text()), Condition::Always),
        Merge(ref value) => Write::Merge(parse(&value.text())),
        Delete => Write::Delete,
        Clear => Write::Clear,
        Toggle => Write::Toggle,
        Increment(by) => Write::Increment(Number::Signed(by)),
        Multiply(by) => Write::Multiply(Number::Signed(by)),
        AppendText(ref text) => Write::AppendText(parse(&format!("{text:?}"))),
        Insert(index, ref values) => Write::Insert(index, parse(&model::Value::Array(values.clone()).text())),
        Pop(index) => Write::Pop(index),
        Trim(start, stop) => Write::Trim(start, stop),
    }
}

/// Returns the number of writes that have changed the document.
fn compare_with_model(seed: u64) -> usize {
    let (random, mut changes) = (&mut Random::new(seed), 0);
    let mut expected = model::Value::random(random, 3);
    let mut document = parse(&expected.text());
    for _ in 0..40 {
        let (model_path, model_write) = (model::Path::random(random), model::Write::random(random));
        let (text, write) = (model_path.text(), real_write(&model_write));
        let (path, case) = (Path::parse(text.as_bytes()).unwrap(), format!("seed {seed}: {text} {write:?}"));
        let found = path.find(document.root(), &mut Steps::default()).unwrap();
        let wanted =
            Vec::from_iter(model_path.places(&expected).iter().map(|place| expected.at(place).text()));
        assert_eq!(
            Vec::from_iter(found.into_iter().map(|node| format!("{:?}", node.to_document()))),
            wanted,
            "{case}"
        );
        assert_eq!(is_simple_path(text.as_bytes()), model_path.is_static(), "{case}");
        if wanted.len() > 100 {
            continue;
        }

        let new = write_and_cross_check(&document, &path, &write);
        let new_expected = model_write.run(&model_path, &expected);
        assert_eq!(
            new,
            new_expected.as_ref().map(|new| new.as_ref().map(|new| parse(&new.text()))),
            "{case}"
        );
        assert_eq!(document.to_text(), expected.text().as_bytes(), "the old version is unchanged; {case}");
        if let Some(new) =
            new.flatten().zip(new_expected.flatten()).filter(|new| (20..10_000).contains(&new.0.byte_len()))
        {
            changes += usize::from(new.1 != expected);
            (document, expected) = new;
        }
    }
    changes
}

/// Runs a write. A copy from a snapshot must need the same steps, and the recorded changes must give the same
/// document.
fn write_and_cross_check(old: &Document, path: &Path<'_>, write: &Write) -> Option<Option<Document>> {
    let fields = Vec::from_iter((0..old.field_count()).flat_map(|start| old.fields_from(start).next()));
    let mut copy = from_fields(fields.iter().map(|field| &**field)).unwrap();
    let [plain, restored, recording] =
        [Editor::new(Some(old)), Editor::new(Some(&copy)), Editor::recording(Some(old))].map(|mut editor| {
            let mut steps = Steps::default();
            (editor.write(path, write, &mut steps), steps, editor)
        });
    assert_eq!((&plain.0, plain.1), (&restored.0, restored.1));
    assert_eq!(plain.0, recording.0);
    let new = plain.0.ok().map(|_| plain.2.into_document())?;
    if let Some(new) = &new {
        for PathChange { names, change } in recording.2.into_changes().unwrap() {
            assert!(copy.apply(&Vec::from_iter(names.iter().map(Vec::as_slice)), &change));
        }
        assert_eq!(copy, *new);
    }
    Some(new)
}

const SEEDS: u64 = 200;

#[test]
fn random_paths_and_writes_agree_with_the_model() {
    assert!((0..50).map(compare_with_model).sum::<usize>() > 4 * 50);
}

#[test]
#[ignore = "extended"]
fn random_paths_and_writes_agree_with_the_model_with_more_seeds() {
    assert!((0..SEEDS).map(compare_with_model).sum::<usize>() > 4 * SEEDS as usize);
}

#[test]
fn the_model_catches_injected_bugs() {
    for bug in [Bug::JsonMemberNotIndexed, Bug::JsonMatchesChangedInOrder] {
        let _injected = inject(Some(bug));
        assert!((0..SEEDS).any(|seed| catch_unwind(|| compare_with_model(seed)).is_err()), "{bug:?}");
    }
}

#[test]
fn doubles_keep_all_their_bits() {
    let mut random = Random::new(1);
    let words = std::iter::repeat_with(|| random.next_u64()).take(5000);
    let doubles = words.flat_map(|word| [f64::from_bits(word), f32::from_bits(word as u32).into()]);
    for x in doubles.chain([-0.0, 5e-324, f64::MAX]).filter(|x| x.is_finite()) {
        let text = format!("{:?}", parse(&format!("{x:.25e}")));
        assert_eq!(text.parse::<f64>().unwrap().to_bits(), x.to_bits());
        assert_eq!(parse(&text), parse(&format!("{x:?}")));
    }
}

#[test]
fn the_stored_bytes_and_the_text_do_not_change() {
    let text = r#"{"a":[null,false,true,63,-129,0.5,1e21,9223372036854775808],"":"\u001f\b\\"}"#;
    let bytes = b"\x08\x2a\0\0\0\x81a\x07\x1e\0\0\0\0\x01\x02\x7f\x12\x7f\xff\x03\0\0\0\x3f\x04\x50\xef\xe2\xd6\xe4\x1a\x4b\x44\x05\0\0\0\0\0\0\0\x80\x80\x83\x1f\x08\\";
    assert_eq!(*parse(text).root().encoded(), *bytes);
    assert_eq!(from_fields([&bytes[..]].into_iter()).unwrap().to_text(), text.as_bytes());
    for (at, byte) in (0..bytes.len()).flat_map(|at| (0..=255).map(move |byte| (at, byte))) {
        let mut damaged = *bytes;
        damaged[at] = byte;
        if let Some(document) = from_fields([&damaged[..]].into_iter()) {
            assert_eq!(Document::parse(&document.to_text()), Ok(document));
        }
    }
}

#[test]
fn a_repeated_name_has_its_first_place_and_its_last_value() {
    for count in [2, 100] {
        let members = |value| Vec::from_iter((0..count).rev().map(|n| format!(r#""{n}":{value}"#))).join(",");
        assert_eq!(
            parse(&format!("[{{{},{}}}]", members("[1]"), members("2"))),
            parse(&format!("[{{{}}}]", members("2")))
        );
    }
}

#[test]
fn cbor_has_typed_arrays_and_nothing_beyond_json() {
    let cbor = b"\xa1\x61k\x86\x29\xf9\x3c\0\xf6\xd8\x45\x44\x01\0\xff\xff\xd8\x4e\x44\xfe\xff\xff\xff\xda\0\x01\0\0\x42\x20\x40";
    assert_eq!(Document::from_cbor(cbor), Some(parse(r#"{"k":[-10,1.0,null,[1,65535],[-2],[2.5]]}"#)));
    let invalid: [&[u8]; 6] =
        [b"\xa1\x01\x01", b"\xf9\x7c\0", b"\x61\xff", b"\xd8\x45\x41\0", b"\x01\x01", &[0x81; 100_000]];
    for bytes in invalid.into_iter().chain((0..cbor.len()).map(|len| &cbor[..len])) {
        assert_eq!(Document::from_cbor(bytes), None);
    }
}

#[test]
fn cbor_shows_repeated_names_and_floats_that_gain_digits() {
    let summary = |bytes: &[u8]| CborSummary::of(bytes).map(|all| (all.members, all.has_widened_floats));
    assert_eq!(summary(b"\xa2\x61k\x01\x61k\xa1\x61k\x02"), Some((3, false)));
    assert_eq!(summary(&[b"\xd8\x55\x44", &0.5_f32.to_le_bytes()[..]].concat()), Some((0, false)));
    assert_eq!(summary(&[b"\xd8\x55\x44", &0.1_f32.to_le_bytes()[..]].concat()), Some((0, true)));
}

#[test]
fn an_index_keeps_the_meaning_of_an_escape_that_rfc_9535_lacks() {
    let document = parse(r#"{"é":1,"a\\d":2}"#);
    for (text, expected) in [(r#"$["\u00e9"]"#, "1"), (r#"$["a\d"]"#, "2")] {
        let steps = &mut Steps::default();
        let found =
            Path::parse_indexed(text.as_bytes(), steps).unwrap().find(document.root(), steps).unwrap();
        assert_eq!(found[0].to_document(), parse(expected));
    }
}
