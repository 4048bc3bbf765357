//! The first line has the arguments of `FT.CREATE`, separated by spaces. The second has those of `FT.SEARCH`
//! and `FT.AGGREGATE` after the index, separated by tabs. Each further line writes a key: JSON text, or the
//! fields and values of a hash, separated by tabs.
//!
//! A definition must survive its own arguments, the index must agree with the plain evaluator, and a reply
//! must be one RESP value.

#![no_main]

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use quorate_data::encodings::EncodingRules;
use quorate_data::index_definition::FieldKind;
use quorate_data::types::hash::Hash;
use quorate_data::types::json::Document;
use quorate_data::value::Value;
use quorate_resp::{Protocol, ReplyScanner};
use quorate_search::aggregate::Pipeline;
use quorate_search::results::SearchPlan;
use quorate_search::{
    Definition, Graphs, Hits, Index, Output, Record, ReplyOptions, Request, Selection, reference,
};

/// Later lines replace the documents of earlier ones.
const KEYS: &[u8] = b"dbeac";

fn seed_corpus() -> Vec<Vec<u8>> {
    let schema = "SCHEMA $.t AS t TEXT WEIGHT 2 INDEXEMPTY $.g AS g TAG INDEXMISSING $.n AS n NUMERIC \
                  SORTABLE $.p AS p GEO $.v AS v VECTOR HNSW 6 TYPE FLOAT16 DIM 2 DISTANCE_METRIC L2";
    let hashes = "t\tred boats\tg\tx,y z\tn\t1\tp\t1,2\tv\t0<0=\n\
                  t\tthe boat é\tn\t-2\tv\t1234\n\
                  t\t\tg\tx\n\
                  n\tx\n\
                  \n\
                  t\tred boats\tg\tx\tn\t1";
    let json = r#"{"t":["red boats","é"],"g":["x",true],"n":[1,3],"p":"1,2","v":[1,2]}
                  {"t":"","g":null,"n":-2,"v":[[0,0],[3,4]]}
                  {"t":"boat red","g":"y z"}"#;
    let commands = [
        "@t:(red|bo*) -@g:{y\\ z} ~%boot%\tWITHSCORES\tSCORER\tTFIDF\tLIMIT\t0\t3",
        "\"red boats\"|(w'b?a*' *ed)=>{$slop:1;$inorder:true;$weight:2}|ismissing(@g)\tDIALECT\t2",
        "@n:[(0 inf]|@p:[1 2 3 km]|@n!=1\tSORTBY\tn\tDESC\tRETURN\t3\tt\tAS\tu\tDIALECT\t3",
        "red boat\tSLOP\t1\tINORDER\tINKEYS\t1\td\tINFIELDS\t1\tt\tFILTER\tn\t0\t9",
        "@v:[VECTOR_RANGE 9 $q]=>{$yield_distance_as:r}=>[KNN 2 @v $q AS d]\tPARAMS\t2\tq\t0<0<\tDIALECT\t2",
        "*\tGROUPBY\t1\t@g\tREDUCE\tSUM\t1\t@n\tAS\ts\tREDUCE\tTOLIST\t1\tt\tSORTBY\t2\t@s\tDESC\tMAX\t2",
        "red\tADDSCORES\tLOAD\t2\tt\tn\tAPPLY\tsubstr(upper(@t),1,2)\tAS\tu\tFILTER\t@n*2>1&&exists(@u)\tWITHCURSOR\tCOUNT\t1",
    ];
    let both = |command| {
        [
            format!("i {}\n{command}\n{hashes}", schema.replace("$.", "")),
            format!("i ON JSON {schema}\n{command}\n{json}"),
        ]
    };
    commands.into_iter().flat_map(both).map(String::into_bytes).collect()
}

fn split(line: &[u8], separator: u8) -> Vec<&[u8]> {
    line.split(|byte| *byte == separator).collect()
}

fn value(rules: &EncodingRules, line: &[u8]) -> Option<Value> {
    let mut hash = Hash::new();
    for [field, value] in split(line, b'\t').as_chunks().0 {
        hash.set(rules, field, value);
    }
    if hash.is_empty() { Document::parse(line).ok().map(Value::Json) } else { Some(Value::Hash(hash)) }
}

fn compare(index: &Index, records: &[Rc<Record>], mut selection: Selection) {
    // With such a weight, the last bit of a score depends on the order of summation.
    let is_rounded =
        |kind: &_| matches!(kind, FieldKind::Text { weight, .. } if weight % 0.125 != 0.0 || *weight > 1e6);
    if index.schema().definition.fields.iter().any(|field| is_rounded(&field.kind)) {
        selection.scorer = None;
    }
    let rows = |Hits { total, hits }| {
        (
            total,
            Vec::from_iter(hits.into_iter().map(|hit| (hit.record.key().to_vec(), hit.score, hit.distances))),
        )
    };
    let expected = reference::select(index.schema(), records, &selection);
    assert_eq!(index.select(selection).finish().map(rows), Ok(rows(expected)));
}

fn check_reply(reply: &[u8]) {
    assert_eq!(ReplyScanner::default().scan(reply).ok(), Some(Some(reply.len())));
}

fn run(data: &[u8]) -> Option<()> {
    let [create, command, documents @ ..] = &split(data, b'\n')[..] else { return None };
    let (definition, rules) = (Definition::parse(&split(create, b' ')).ok()?, EncodingRules::default());
    let again = Definition::parse(&Vec::from_iter(definition.to_args().iter().map(Vec::as_slice)));
    assert_eq!(again.as_ref(), Ok(&definition));

    let index = Index::new(0, Arc::new(definition), rules, &Graphs::default());
    let (schema, mut records) = (index.schema(), BTreeMap::new());
    for (key, line) in KEYS.chunks(1).cycle().zip(documents) {
        let value = value(&rules, line);
        if schema.definition.covers(key) {
            index.update(rules.hash(key), key, value.as_ref());
        }
        while index.step() {}
        records.insert(key, value.map(|value| Rc::new(Record::new(key, value))));
    }
    let (records, args) = (Vec::from_iter(records.into_values().flatten()), split(command, b'\t'));
    if let Ok((selection, _)) = SearchPlan::parse(schema, &args) {
        compare(&index, &records, selection);
    }
    if let Ok((selection, _)) = Pipeline::parse(schema, &args) {
        compare(&index, &records, selection);
    }

    let protocol = [Protocol::Resp2, Protocol::Resp3][data.len() % 2];
    for request in [Request::search(schema, &args), Request::aggregate(schema, &args)].into_iter().flatten() {
        match index.start(request, ReplyOptions { protocol, bytes_max: 1 << 20 }).finish() {
            Ok(Output::Reply(reply)) => check_reply(&reply),
            Ok(Output::Cursor(mut cursor)) => check_reply(&cursor.page(None, 1, protocol)),
            Err(_) => {}
        }
    }
    Some(())
}

libfuzzer_sys::fuzz_target!(init: quorate_fuzz::seeds(seed_corpus), |data: &[u8]| {
    run(data);
});
