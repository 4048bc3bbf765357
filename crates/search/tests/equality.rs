//! Sorting, grouping, reducers and comparisons agree on which values are equal.

use crate::replies::fixture::Fixture;

/// The values of a property `p`, in classes of equal ones. `-` is a missing value.
struct Case {
    schema: &'static str,
    /// The stages that make `p`.
    stages: &'static str,
    classes: &'static [&'static [&'static str]],
}

const CASELESS: &[&[&str]] =
    &[&["paris", "Paris", "PARIS"], &["Évry", "éVRY"], &["Zug"], &["1"], &["1.0"], &[""], &["-"]];
const EXACT: &[&[&str]] =
    &[&["paris"], &["Paris"], &["1"], &["1.0"], &["0"], &["-0"], &["nan"], &[""], &["-"]];
const NUMBERS: &[&[&str]] = &[&["1", "1.0", "1e0"], &["0", "-0", "-0.0"], &["-2"], &["10"], &["-"]];

const CASES: &[Case] = &[
    Case { schema: "SCHEMA v AS p TAG SORTABLE", stages: "", classes: CASELESS },
    Case { schema: "SCHEMA v AS p TEXT SORTABLE", stages: "LOAD 1 p", classes: CASELESS },
    Case { schema: "SCHEMA v TEXT SORTABLE", stages: "APPLY @v AS p", classes: CASELESS },
    Case { schema: "SCHEMA v TEXT SORTABLE", stages: "APPLY case(1,@v,0) AS p", classes: EXACT },
    Case { schema: "SCHEMA v AS p TAG", stages: "", classes: EXACT },
    Case { schema: "SCHEMA v AS p TEXT SORTABLE UNF", stages: "", classes: EXACT },
    Case { schema: "SCHEMA v AS p TAG CASESENSITIVE SORTABLE", stages: "", classes: EXACT },
    Case { schema: "SCHEMA w TAG", stages: "LOAD 3 v AS p", classes: EXACT },
    Case { schema: "SCHEMA v AS p NUMERIC", stages: "", classes: NUMBERS },
    Case { schema: "ON JSON SCHEMA $.v AS p NUMERIC SORTABLE", stages: "", classes: NUMBERS },
    Case {
        schema: "ON JSON SCHEMA $.w AS w TAG",
        stages: "LOAD 3 $.v AS p",
        classes: &[
            &["1", "1.0", "true"],
            &["0", "-0.0", "false"],
            &["\"a\""],
            &["\"A\""],
            &["\"\""],
            &["null", "-"],
        ],
    },
    // The quotients are 0, -0 and NaN.
    Case {
        schema: "SCHEMA v NUMERIC",
        stages: "APPLY 0/@v*@v AS p",
        classes: &[&["1", "-1"], &["0", "-0", "inf", "-inf"], &["-"]],
    },
];

impl Case {
    /// Two documents with the keys `a` and `b`. Each has its own value as `v`, and that of the other as `o`.
    fn index(&self, values: [&str; 2]) -> Fixture {
        let other_field =
            self.schema.split_once("SCHEMA").unwrap().1.replace(" w ", " x ").replace(".w", ".x");
        let fixture = Fixture::new(&format!("i {} {}", self.schema, Self::for_other(&other_field)));
        for (key, [own, other]) in [("a", values), ("b", [values[1], values[0]])] {
            let fields =
                [("k", "0"), ("v", own), ("o", other)].into_iter().filter(|(_, value)| *value != "-");
            let contents = if self.schema.contains("JSON") {
                format!(
                    "{{{}}}",
                    Vec::from_iter(fields.map(|(name, value)| format!("\"{name}\":{value}"))).join(",")
                )
            } else {
                fields.map(|(name, value)| format!("{name} `{value}` ")).collect()
            };
            fixture.set(key, &contents);
        }
        fixture
    }

    /// The same definition or stages for `o`, with the result `q`.
    fn for_other(text: &str) -> String {
        text.replace('v', "o").replace(" p", " q")
    }

    /// For each operation, whether it takes the two values as equal.
    fn verdicts(&self, values: [&str; 2]) -> Vec<(&'static str, bool)> {
        let fixture = self.index(values);
        let run = |stages: &str| {
            let reply = fixture.run(&format!(
                "AGGREGATE * {} {} {stages}",
                self.stages,
                Self::for_other(self.stages)
            ));
            assert!(reply.starts_with("[:"), "{} {stages}: {reply}", self.schema);
            reply
        };
        // Equal values keep the order of their keys in both directions.
        let ties = |rest: &str| {
            let first = |direction| {
                run(&format!("SORTBY {} LIMIT 0 1 APPLY @__key AS first", rest.replace('?', direction)))
            };
            first("ASC").contains("first a") && first("DESC").contains("first a")
        };

        let mut verdicts = vec![
            ("GROUPBY", run("GROUPBY 1 @p").starts_with("[:1 ")),
            ("==", run("FILTER @p==@q").starts_with("[:2 ")),
            ("!=", run("FILTER @p!=@q") == "[:0]"),
            ("<= and >=", run("APPLY @p<=@q&&@p>=@q AS x").contains("x 1")),
        ];
        // Missing values are last in both directions, and reducers skip them.
        if run("FILTER exists(@p)").starts_with("[:1 ") {
            return verdicts;
        }
        verdicts.push(("SORTBY", ties("2 @p ?")));
        verdicts.push(("SORTBY with two properties", ties("3 @p ? @__key")));
        verdicts.push(("COUNT_DISTINCT", !run("GROUPBY 0 REDUCE COUNT_DISTINCT 1 @p AS n").contains("n 2")));
        verdicts.push(("TOLIST", run("GROUPBY 0 REDUCE TOLIST 1 @p AS l GROUPBY 1 @l").starts_with("[:1 ")));
        verdicts
    }
}

#[test]
fn all_operations_agree_on_random_pairs() {
    let mut random = fastrand::Rng::with_seed(1);
    for case in CASES {
        for _ in 0..40 {
            let first = random.usize(..case.classes.len());
            let second = if random.u8(..3) == 0 { first } else { random.usize(..case.classes.len()) };
            let values = [first, second].map(|class| *random.choice(case.classes[class]).unwrap());
            for (operation, is_equal) in case.verdicts(values) {
                assert_eq!(
                    is_equal,
                    first == second,
                    "{operation} of {values:?}: {} {}",
                    case.schema,
                    case.stages
                );
            }
        }
    }
}

#[test]
fn a_field_that_ignores_case_keeps_its_spelling_and_its_order() {
    let fixture = Fixture::new("i SCHEMA city TAG SORTABLE");
    for (key, city) in [("a", "Paris"), ("b", "PARIS"), ("c", "bonn"), ("d", "Zug")] {
        fixture.set(key, &format!("city {city}"));
    }
    fixture.check(
        "AGGREGATE *",
        "GROUPBY 1 @city REDUCE COUNT 0 AS n => [:3 [city bonn n 1] [city Paris n 2] [city Zug n 1]]
        GROUPBY 1 @city SORTBY 2 @city DESC => [:3 [city Zug] [city Paris] [city bonn]]
        GROUPBY 0 REDUCE TOLIST 1 @city AS l => [:1 [l [bonn Paris Zug]]]
        FILTER 'pARIS'==@city => [:2 [city Paris] [city PARIS]]
        FILTER 'C'>@city => [:1 [city bonn]]
        FILTER to_str(@city)=='Paris' => [:1 [city Paris]]",
    );
}

#[test]
fn only_an_operator_converts_a_string_to_a_number() {
    let fixture = Fixture::new("i ON JSON SCHEMA $.w AS w TAG");
    for (key, value) in [("a", "1"), ("b", "\"1\""), ("c", "\"1.0\"")] {
        fixture.set(key, &format!("{{\"v\":{value}}}"));
    }
    fixture.check(
        "AGGREGATE * LOAD 3 $.v AS p",
        "FILTER @p==1 => [:3
        GROUPBY 1 @p => [:3
        APPLY to_number(@p) AS p GROUPBY 1 @p => [:1 [p 1]]",
    );
}
