//! The arguments and replies of `FT.SEARCH` and `FT.INFO`.

pub(crate) mod fixture;

use quorate_resp::Protocol;
use quorate_search::info;

use self::fixture::{Fixture, show};

#[test]
fn hashes_are_sorted_paged_and_returned_as_stored() {
    Fixture::rivers().check("SEARCH",
        "* nocontent => [:4 a b c d]
        * RETURN 0 SORTBY km DESC WITHCOUNT => [:4 c a b d]
        * NOCONTENT SORTBY @name LIMIT 1 2 => [:4 d a]
        * LIMIT 0 0 => [:4]
        * LIMIT 18446744073709551615 5 => [:4]
        elbe => [:1 b [name elbe sea north length 1094 lands cz,de]]
        elbe SORTBY sea => [:1 b [sea north name elbe length 1094 lands cz,de]]
        rhine RETURN 6 km km absent lands AS in => [:1 a [km 1230.50 in ch, de]]
        rhine RETURN 2 name sea SORTBY sea => [:1 a [sea north name Rhine]]
        okavango RETURN 1 km => [:1 d []]
        * NOCONTENT WITHSORTKEYS SORTBY km => [:4 b #1094 a #1230.5 c #3700 d nil]
        rhine WITHSORTKEYS WITHPAYLOADS WITHSCORES SCORER DOCSCORE SORTBY name RETURN 1 sea => [:1 a 1 nil $rhine [sea north]]");
}

#[test]
fn resp3_names_the_parts_of_a_row() {
    let mut rivers = Fixture::rivers();
    rivers.options.protocol = Protocol::Resp3;
    for (line, row) in [
        ("SEARCH * NOCONTENT", "id=a"),
        (
            "SEARCH * WITHSCORES WITHSORTKEYS SORTBY km RETURN 1 sea",
            "id=b score=,1 sortkey=#1094 extra_attributes={sea=north}",
        ),
        ("AGGREGATE * APPLY NULL AS x", "extra_attributes={x=nil}"),
    ] {
        let expected = format!(
            "{{attributes=[] format=STRING results=[{{{row} values=[]}}] total_results=:4 warning=[]}}"
        );
        assert_eq!(rivers.run(&format!("{line} LIMIT 0 1")), expected);
    }
}

#[test]
fn json_paths_return_their_first_match_or_in_dialect_3_all() {
    let fixture = Fixture::new("i ON JSON SCHEMA $.a[*] AS a NUMERIC");
    fixture.set("k", r#"{"a":[2.0,0.1234567890123456],"b":true,"c":null}"#);
    fixture.check(
        "SEARCH",
        r#"* SORTBY a => [:1 k [a 2 $ {"a":[2.0,0.1234567890123456],"b":true,"c":null}]]
        * DIALECT 3 => [:1 k [$ [{"a":[2.0,0.1234567890123456],"b":true,"c":null}]]]
        * RETURN 5 $.a[1] $.b $.c $.d b => [:1 k [$.a[1] 0.1234567890123456 $.b 1 $.c nil]]
        * RETURN 3 a $.b $.d DIALECT 3 => [:1 k [a [2.0,0.1234567890123456] $.b [true]]]
        * RETURN 1 $[ => ERR"#,
    );
    fixture.check(
        "AGGREGATE",
        "* LOAD 3 $.b AS b APPLY @a+@b AS c DIALECT 3 => [:1 [b [true] a [2.0,0.1234567890123456] c 3]]",
    );
}

#[test]
fn neighbors_are_ordered_by_distance() {
    let fixture = Fixture::new("i SCHEMA v VECTOR FLAT 6 TYPE UINT8 DIM 1 DISTANCE_METRIC L2");
    for (key, contents) in [("a", "v 9"), ("b", "v 3"), ("c", "v 2")] {
        fixture.set(key, contents);
    }
    let query = "`*=>[KNN 2 @v $q AS d]` PARAMS 2 q 0 DIALECT 2";
    fixture.check(
        &format!("SEARCH {query}"),
        "LIMIT 0 9 => [:2 c [d 4 v 2] b [d 9 v 3]]
        SORTBY d DESC RETURN 3 d AS far => [:2 b [far 9] c [far 4]]
        RETURN 1 v => [:2 c [v 2] b [v 3]]",
    );
    fixture.check(
        &format!("AGGREGATE {query}"),
        "LOAD 2 v d APPLY sqrt(@d) AS r => [:2 [d 4 v 2 r 2] [d 9 v 3 r 3]]
        SORTBY 2 @d DESC MAX 1 => [:2 [d 9]]",
    );
}

#[test]
fn bad_arguments_are_refused_by_name() {
    Fixture::rivers().check(
        "SEARCH",
        "* HIGHLIGHT => ERR HIGHLIGHT is not supported
        * FORMAT EXPAND => ERR FORMAT EXPAND is not supported
        * GROUPBY 0 => ERR Unknown argument `GROUPBY`
        * SORTBY lands => ERR Property `lands`
        * SORTBY km SORTBY sea => ERR Multiple SORTBY
        * LIMIT -1 1 => ERR Bad arguments for LIMIT
        * LIMIT 0 1000001 => ERR LIMIT exceeds
        * RETURN 99999999999 a => ERR Bad arguments for RETURN
        * RETURN 2 a AS => ERR Bad arguments for AS",
    );
}

#[test]
fn a_reply_stays_within_its_limit() {
    let mut fixture = Fixture::new("i ON JSON SCHEMA $.n NUMERIC");
    fixture.options.bytes_max = 2500;
    for key in ["a", "b", "c"] {
        fixture.set(key, &format!(r#"{{"s":["{}"]}}"#, "x".repeat(1000)));
    }
    fixture.check(
        "SEARCH",
        "* LIMIT 0 2 => [:3 a
        * => ERR the results of this query need more than 2500 bytes
        * LIMIT 0 1 RETURN 9 $ AS a $ AS b $ AS c => ERR the results
        * LIMIT 0 1 RETURN 1 $.s[0,0,0] DIALECT 3 => ERR the results",
    );
    fixture.check("SEARCH", &format!("* RETURN 5000{} => ERR the returned fields", " $".repeat(5000)));
}

#[test]
fn info_describes_the_definition_and_the_contents() {
    let fixture = Fixture::new(
        "i PREFIX 1 k LANGUAGE german STOPWORDS 1 und SCHEMA t AS u TEXT NOSTEM SORTABLE n NUMERIC",
    );
    fixture.set("k1", "t word");
    fixture.set("k2", "n word");
    let statistics = fixture.index.current_statistics().finish().unwrap();
    for (progress, protocol, part) in [
        (None, Protocol::Resp2, "[key_type HASH prefixes [k] default_score 1 default_language german]"),
        (None, Protocol::Resp2, "[identifier t attribute u type TEXT WEIGHT 1 SORTABLE NOSTEM]"),
        (None, Protocol::Resp3, "{identifier=t attribute=u type=TEXT WEIGHT=,1 flags=[SORTABLE NOSTEM]}"),
        (None, Protocol::Resp2, "num_docs :1 "),
        (None, Protocol::Resp2, "hash_indexing_failures :1 indexing :0 percent_indexed 1 "),
        (Some(1.0), Protocol::Resp3, "indexing=:1 percent_indexed=,0.99 "),
        (None, Protocol::Resp2, "global_total :3 index_capacity :128 index_total :2] stopwords_list [und]"),
        (None, Protocol::Resp3, "last indexing error key=k2}"),
    ] {
        let build = progress.map_or(info::Build::Complete, info::Build::Running);
        let reply =
            show(&info::reply(&fixture.index.schema().definition, &statistics, build, 2, 3, protocol));
        assert!(reply.contains(part), "{part} is not in {reply}");
    }
}
