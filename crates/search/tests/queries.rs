//! What query strings mean. Each line of a table has a query, its options after ` / `, and after ` -> ` its
//! keys or a part of its error.

use quorate_data::types::json::Document;
use quorate_data::value::Value;
use quorate_search::query::{Order, Scorer};
use quorate_search::{Result, Selection};

use crate::support::{Database, Rows, blob, hash};

fn database() -> Database {
    let mut database = Database::new(
        "i SCHEMA name TEXT note TEXT NOSTEM INDEXEMPTY tag TAG id TAG CASESENSITIVE INDEXEMPTY INDEXMISSING \
         n NUMERIC at GEO a.b TAG hidden TEXT SORTABLE NOINDEX v VECTOR HNSW 6 TYPE FLOAT32 DIM 2 \
         DISTANCE_METRIC L2",
    );
    let documents = [
        r"name=red river boats;note=built 1999;tag=to be,ann+1@example.org;id=7f3e-00A1;n=-1.5;at=2.35,48.85;hidden=red",
        r"name=red fox;note=river;tag=New York,$5,-7;id=;n=0;at=-0.12,51.5;a.b=x",
        r"name=boat on the river;note=;tag=KÖLN,it's,a|b;id=7f3e-00a1;n=2e10",
        r"name=Élan 東京 fox's;note=users\.u\-1 \-5 3\.14;tag=c:\dir,why?",
    ];
    for (number, fields) in (1_u8..).zip(documents) {
        let fields = fields
            .split(';')
            .map(|field| field.split_once('=').unwrap())
            .map(|(name, value)| (name, value.into()));
        database.set(&number.to_string(), Some(hash(fields.chain([("v", blob(&[number.into(), 0.0]))]))));
    }
    database
}

fn select(database: &Database, text: &str, options: &str) -> Result<Rows> {
    let selection = Selection {
        query: database.parse(text, options)?,
        scorer: Some(Scorer::Bm25),
        order: Order::Key,
        limit: 10,
    };
    let expected = database.expected(&selection);
    assert_eq!(Rows::new(&database.index.select(selection).finish()?), expected, "{text:.200}");
    Ok(expected)
}

fn check(dialects: &[u8], table: &str) {
    let (database, mut wrong) = (database(), Vec::new());
    for line in table.trim().lines().map(str::trim) {
        let (command, expected) = line.rsplit_once(" -> ").unwrap();
        let (text, options) = command.split_once(" / ").unwrap_or((command, ""));
        for dialect in dialects {
            let found = select(&database, text, &format!("DIALECT {dialect} {options}"))
                .map(|rows| rows.keys.join(" "));
            let is_right = match &found {
                Ok(keys) => *keys == expected.replace("none", ""),
                Err(error) => {
                    expected.strip_prefix("error: ").is_some_and(|part| error.text().contains(part))
                }
            };
            wrong.extend((!is_right).then(|| format!("{line:.200}, but dialect {dialect} gives {found:?}")));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn words_and_phrases() {
    check(
        &[1, 2],
        r#"
        (*) -> 1 2 3 4
        BOATING -> 1 3
        boat / VERBATIM -> 3
        rivers -> 1 3
        river / INFIELDS 1 note -> 2
        @name:river / INFIELDS 1 note -> none
        @name|note:(river) -> 1 2 3
        red, river! -> 1 2
        fox's -> 4
        'fox -> 2 4
        éLAN 東京 -> 4
        1999 -> 1
        @note:-5 -> 4
        3.14 -> 4
        -(1999) -> 2 3 4
        @note:users\.u\-1 -> 4
        @note:("users\.u\-1") -> 4
        @note:users -> none
        "boat" -> 3
        "red river" -> 1
        "river red" -> none
        "boat on the river" -> 3
        @note:"" -> 3
        @name:"" -> error: INDEXEMPTY
        the -> none
        -the -> none
        @name:(the) AND fox -> none
        @name:(to the) AND fox -> 2 4
        ~(to the) -> 1 2 3 4
        @name:"the" fox -> none
        the fox / NOSTOPWORDS -> none
        @note:users\.* -> 4
        É* | *oats -> 1 4
        *ive* -> 1 2 3
        %elan% -> 4
        %fix% %%rvier%% %%%riverbed%%% -> 2
        %rvier% -> none
        "#,
    );
}

#[test]
fn precedence_depends_on_the_dialect() {
    check(
        &[1],
        r#"
        -red fox -> 1 3 4
        -red -fox -> 3
        -@n:[0 0] @name:red -> 1 3 4
        ~red fox -> 1 2 3 4
        @name:red river -> 1
        @name:red @note:river -> 2
        @note:built|fox -> 1
        @note:built | @name:fox -> 1 2 4
        red fox | river boat -> 1 2 3
        red fox | "boat" river -> 2 3
        @n:[0 0] | @n:[1 inf] boat -> 3
        (@name:'river red') -> 1
        (@name:'riv*') -> 1 3
        "#,
    );
    check(
        &[2, 3, 4],
        r#"
        -red fox -> 4
        -@n:[0 0] @name:red -> 1
        ~red fox -> 2 4
        @name:red river -> 1 2
        @note:built|fox -> 1 2 4
        @n:[0 0] | @n:[1 inf] boat -> 2 3
        @name:'river red' -> none
        @name:'red river' -> 1
        w'?LA*' -> 4
        "#,
    );
    check(
        &[1, 2],
        r"
        (-(@tag:{köln})) ((@n:[-inf (0])| (@n:[(0 +inf])) -> 1
        ( (-@tag:{köln}) (@name:river) ) -> 1
        @tag:{to be}@name:red -> 1
        river -red -> 3
        @name:(river -red) -> 3
        ",
    );
}

#[test]
fn tags() {
    check(
        &[1, 2],
        r#"
        @tag:{ to  be | NEW\ york } -> 1 2
        @tag:{to} -> none
        @tag:{ann\+1\@example\.org} @tag:{"ann+1@example.org"} @tag:{ann+1@example.org} -> 1
        @id:{7f3e\-00A1} -> 1
        @id:{7f3e-00a1} -> 3
        @tag:{\$5} @tag:{-7} @a\.b:{x} -> 2
        @tag:{Köln} @tag:{it's} @tag:{a\|b} @tag:{"a|b"} -> 3
        @tag:{c\:\\dir} @tag:{why?} -> 4
        @tag:{new\ y*|*"@example.org"|*öl*} -> 1 2 3
        @tag:{new\*} -> none
        @id:{""} -> 2
        @tag:{""} -> error: INDEXEMPTY
        ismissing(@id) -> 4
        -ismissing( @id ) -> 1 2 3
        ismissing -> none
        ismissing(@tag) -> error: INDEXMISSING
        "#,
    );
}

#[test]
fn numbers_and_points() {
    check(
        &[1, 2],
        r"
        @n:[-1.5 -0] -> 1 2
        @n:[(-1.5, 2.0E10] -> 2 3
        @n:[-Infinity +INF] -> 1 2 3
        @n:[0] @n==0 @n >= 0 @n<=0 -> 2
        @n<0|@n>0 -> 1 3
        @n!=0 -> 1 3 4
        @n:[(0 (0] | @n:[1 -1] -> none
        * / FILTER n (0 +inf -> 3
        red / INKEYS 2 2 3 -> 2
        @at:[2.35 48.85 300 KM] -> 1
        @at:[2.35 48.85 300 mi] -> 1 2
        * / GEOFILTER at -0.12 51.5 1 ft -> 2
        @n:[nan 1] -> error: expected a number
        @at:[200 0 1 m] -> error: longitude
        @at:[0 0 -1 m] -> error: radius
        @at:[0 0 1 yd] -> error: unit
        ",
    );
}

#[test]
fn a_condition_that_cannot_test_its_field_never_matches() {
    check(
        &[1, 2],
        r"
        @hidden:red -> none
        @tag:* -> 1 2 3 4
        -@hidden:red -> error: NOINDEX
        @hidden:(-red) -> error: NOINDEX
        -(red | @gone:{x}) -> error: Unknown field
        -@tag:köln -> error: `tag` is a TAG field, not a TEXT field
        -@name:{red} -> error: not a TAG field
        @tag!=1 -> error: not a NUMERIC field
        -@n:[0 0 1 km] -> error: not a GEO field
        (-fox) ((@hidden:red) | river) -> 1 3
        ",
    );
    for query in [
        "@name:{red}",
        "@tag:[-7 0]",
        "@n:0",
        "@gone:red",
        "@gone:[0 1]",
        "red / INFIELDS 1 gone",
        "* / FILTER tag 0 1",
    ] {
        check(&[1], &format!("{query} -> none"));
        check(&[2], &format!("{query} -> error: field"));
    }
    check(&[1], "@gone|note:river -> 2");
    check(&[2], "@gone|note:river -> error: Unknown field\n@gone:* -> error: Unknown field");
}

#[test]
fn parameters_are_never_syntax() {
    check(
        &[2],
        r"
        @tag:{$t} / PARAMS 2 t A|b -> 3
        @tag:{$t} / PARAMS 2 t c:\dir -> 4
        @tag:{$t} | $t / PARAMS 2 t * -> none
        @tag:{new $t} @tag:{$u york} @tag:{ $u  $t } @tag:{$u y*} / PARAMS 4 t York u new -> 2
        @tag:{new $t} -> none
        @tag:{$t-x} / PARAMS 2 t a -> error: Syntax error
        @tag:{w'$t'} / PARAMS 2 t k?l* -> 3
        $t / PARAMS 2 t red|fox -> none
        $t $t* %$t% / PARAMS 2 t Fox -> 2 4
        @n:[-$x ($y] / PARAMS 4 x 1.5 y 0 -> 1
        @at:[$x $y 9 $u] / PARAMS 6 x 2.3 y 48.8 u km -> 1
        $t -> error: No such parameter `t`
        $t / PARAMS 4 t 1 t 2 -> error: Duplicate
        $t / PARAMS 1 t -> error: pairs
        $t / PARAMS 2 t 1 DIALECT 1 -> error: DIALECT 2
        ",
    );
}

#[test]
fn proximity() {
    check(
        &[1, 2],
        r#"
        river boat / SLOP 0 -> 1 3
        river boat / INORDER -> 1
        red boat / SLOP 0 -> none
        boats built / SLOP 0 INORDER -> 1
        red 1999 / SLOP 2 -> none
        (@name:red) (@note:1999) / SLOP 3 INORDER -> 1
        built boats / INORDER -> none
        "boats built" -> none
        red @n:[-inf 0] (boat|fox) / SLOP 0 -> 2
        (boat red) => { $slop: 1; $inorder: false; } -> 1
        (boat red)=>{$slop:1;$inorder:true} -> none
        "red river" boat / SLOP 1 -> error: SLOP or INORDER
        "#,
    );
}

#[test]
fn vectors() {
    check(
        &[2],
        r"
        *=>[KNN 2 @v $v] -> 1 2
        (@name:*)=>[knn $k @v $v EF_RUNTIME $k HYBRID_POLICY BATCHES BATCH_SIZE 5 as d] / PARAMS 2 k 1 -> 1
        @name:fo*=>[KNN 1 @v $v]=>{$YIELD_DISTANCE_AS: d; $HYBRID_POLICY: ADHOC_BF} -> 2
        (~@name:(red=>{$weight:2} | fox) AND @n>=0)=>[KNN 9 @v $v] -> 2 3
        (@v:[VECTOR_RANGE 4 $v]=>{$YIELD_DISTANCE_AS: d; $EPSILON: 0.01} boat) -> 1 3
        *=>[KNN -1 @v $v] -> error: KNN
        *=>[KNN 1 @n $v] -> error: VECTOR field
        *=>[KNN 1 @v $w] / PARAMS 2 w abcd -> error: size
        *=>[KNN 1 @v $v AS a AS b] -> error: more than once
        *=>[KNN 1 @v $v] red -> error: Syntax error
        @v:[VECTOR_RANGE -1 $v] -> error: radius
        ",
    );
    let (database, text) =
        (database(), "(~@v:[VECTOR_RANGE 1 $v]=>{$yield_distance_as: Near} fox)=>[KNN 2 @v $v]");
    assert_eq!(database.parse(text, "DIALECT 2").unwrap().distance_names, [&b"Near"[..], b"__v_score"]);
    assert_eq!(
        select(&database, text, "DIALECT 2").unwrap().distances,
        [[Some(1.0), Some(1.0)], [None, Some(9.0)]]
    );
}

#[test]
fn scores_are_bm25() {
    // One of four documents has the word. It has 5 of all 18 words.
    let score = select(&database(), "built=>{$weight: 2}", "").unwrap().scores[0];
    assert!((score - 2.0 * (10.0_f64 / 3.0).ln() * 2.2 / 2.3).abs() < 1e-12, "{score}");
}

#[test]
fn the_exact_word_ranks_before_any_number_of_its_variants() {
    let mut database = Database::new("i SCHEMA t TEXT u TEXT");
    let mut set =
        |key: &str, t: String, u: &str| database.set(key, Some(hash([("t", t.into()), ("u", u.into())])));
    // The exact word is the more common one, and ties would go to the variants.
    set("a", "markets ".repeat(30), "markets");
    set("b", "x ".repeat(30), "markets");
    for key in ["c", "d", "e"] {
        set(key, "x ".repeat(30), "market");
    }

    for text in ["market", "%market%", "@t|u:(market|other)"] {
        for scorer in [Scorer::Bm25, Scorer::TfIdf] {
            let query = database.parse(text, "").unwrap();
            let selection = Selection { query, scorer: Some(scorer), order: Order::Score, limit: 10 };
            let found = Rows::new(&database.index.select(selection).finish().unwrap());
            assert_eq!(found.keys, ["c", "d", "e", "a", "b"], "{text} {scorer:?}");
        }
    }
}

#[test]
fn a_boost_counts_on_any_kind_of_condition() {
    let scores = |text| select(&database(), text, "DIALECT 2").unwrap().scores;
    assert_eq!(scores("@n:[-inf inf] ~@tag:{köln}"), [0.0, 0.0, 1.0]);
    assert_eq!(scores("(@n:[0])=>{$weight: 10} | (@tag:{köln})=>{$weight: 2}"), [10.0, 2.0]);
    assert_eq!(scores("red ~@n:[0]")[1], scores("red @n:[0]")[0] + 1.0);
}

#[test]
fn a_json_tag_without_a_separator_keeps_its_blanks() {
    let mut database = Database::new("i ON JSON SCHEMA $.t AS whole TAG $.t AS split TAG SEPARATOR ,");
    database.set("d", Some(Value::Json(Document::parse(br#"{"t":"Ann "}"#).unwrap())));
    for (text, total) in [(r"@whole:{ann\ }", 1), ("@whole:{ann}", 0), ("@split:{ann}", 1)] {
        assert_eq!(select(&database, text, "").unwrap().total, total, "{text}");
    }
}

#[test]
fn errors_name_their_cause() {
    check(
        &[1, 2],
        r"
        red ) -> error: Syntax error at offset 4 near )
        red=>{$phonetic: true} -> error: PHONETIC
        red=>{$weight: -1} -> error: WEIGHT
        @at:[WITHIN $v] -> error: GEOSHAPE
        red / SCORER DISMAX -> error: SCORER DISMAX
        red / EXPANDER x -> error: EXPANDER
        red / LANGUAGE chinese -> error: LANGUAGE chinese
        red / LANGUAGE English -> 1 2
        red / DIALECT 5 -> error: DIALECT
        red / INKEYS 18446744073709551615 -> error: INKEYS
        ",
    );
    let invalid = r#"( () red| |red - @ @name @name: @name:@name:x @tag:{} @tag:{x|} @tag:{x @tag:{*} @tag:{x*y} @n:[] @n:[0 "red %red
                     %%%%red%%%% ann@name x:y red=> red=>{ red=>{$weight}"#;
    invalid.split_whitespace().for_each(|text| check(&[1, 2], &format!("{text} -> error: Syntax error")));
}

#[test]
fn sizes_are_limited() {
    let nested = |depth| format!("{}red{}", "@name:(x|river ".repeat(depth), ")=>{$weight:1}".repeat(depth));
    let tags = |count| format!("@tag:{{{}köln}}", "x|".repeat(count));
    let chain = |operators: &[&str], count| {
        let steps = operators.iter().cycle().take(count).map(|operator| format!("{operator}@tag:{{x}})"));
        "(".repeat(count) + "red" + &String::from_iter(steps)
    };
    let table = [
        (nested(128), "1"),
        (nested(129), "error: 128 levels"),
        ("(".repeat(100_000), "error: words, fields, groups"),
        ("(x ".repeat(100_000), "error: 128 levels"),
        (chain(&["|"], 8000), "1 2"),
        (chain(&[" "], 8000), "none"),
        (chain(&[" ", "|"], 500), "none"),
        (chain(&[" ", "|"], 8000), "error: 128 levels"),
        ("(".repeat(5000) + "red" + &")=>{$weight:1}".repeat(5000), "error: 128 levels"),
        ("@name:-~".repeat(100_000), "error: 128 levels"),
        ("@name:x|".repeat(1000) + "fox", "2 4"),
        (tags(100_000), "3"),
        (tags(140_000), "error: tags"),
        ("x ".repeat(20_000), "error: words"),
        ("xy* ".repeat(2000), "error: patterns"),
        (format!("\"{}\"", "x ".repeat(2000)), "error: phrase"),
        (format!("%{}%", "x".repeat(128)), "error: 127 bytes"),
    ];
    table.iter().for_each(|(text, expected)| check(&[1, 2], &format!("{text} -> {expected}")));
    let error =
        database().parse(&"@id:{$p}".repeat(90), &format!("DIALECT 2 PARAMS 2 p {}", "x".repeat(100_000)));
    assert!(error.is_err_and(|error| error.text().contains("4194304 bytes")));
}

#[test]
fn any_sequence_of_tokens_is_refused_or_evaluated() {
    let tokens = r#"( ) { } [ ] | - ~ * % " ' \ $v w' @name: @tag:{ @n:[ @n> => =>{$slop:0} =>[KNN @v red fox the é 1 ."#;
    let tokens = Vec::from_iter(tokens.split(' ').chain([" "; 4]));
    let (database, mut random) = (database(), fastrand::Rng::with_seed(1));
    let valid =
        ["DIALECT 1", "DIALECT 2", "DIALECT 2 SLOP 1"].into_iter().cycle().take(20_000).filter(|options| {
            let text = String::from_iter((0..random.usize(1..8)).map(|_| *random.choice(&tokens).unwrap()));
            select(&database, &text, options).is_ok()
        });
    assert!(valid.count() > 1000);
}

#[test]
fn names_in_a_text_field_stay_apart() {
    let mut database = Database::new("i SCHEMA owner TEXT item TAG");
    let owners = ["ann", "will", "a", r"notes\.jame", r"notes\.james"];
    for owner in owners {
        database.set(owner, Some(hash([("owner", owner.into()), ("item", "x".into())])));
    }
    for owner in owners {
        for text in [
            "@owner:? @item:{x}",
            "(@owner:(\"?\") @item:{x})",
            "@owner:(?) @item:{x}",
            "(@owner:'?') (@item:{x})",
        ] {
            let text = text.replace('?', owner);
            for dialect in ["DIALECT 1", "DIALECT 2"] {
                assert_eq!(select(&database, &text, dialect).unwrap().keys, [owner], "{text}");
            }
        }
    }
}
