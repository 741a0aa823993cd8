//! JSON paths: filters that select the wrong values, paths that are taken for other ones, and usual paths that
//! are refused as too much work.

use crate::json::shown;
use haypile_tests::args;
use haypile_tests::harness::{Client, Options, Server, Value};
use serde_json::json;

fn with_document(document: &str) -> (Server, Client) {
    let server = Server::start(Options::shards(1));
    let mut client = server.client();
    assert_eq!(client.must(&args!["JSON.SET", "k", "$", document]), Value::ok());
    (server, client)
}

/// Each line is a path, ` => `, and what JSON.GET answers.
#[track_caller]
fn selects(client: &mut Client, lines: &str) {
    let mut wrong = Vec::new();
    for line in lines.lines().map(str::trim) {
        let (path, expected) = line.split_once(" => ").expect("it has a reply");
        let reply = shown(&client.must(&args!["JSON.GET", "k", path]));
        if reply != expected {
            wrong.push(format!("{line}\n    but it is {reply}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn one_of_several_values_is_enough() {
    let (_server, mut client) = with_document(
        r#"{"posts":[
            {"id":1,"tags":["tea","pot"],"votes":[1,9],"seen":["pot","cup"]},
            {"id":2,"tags":["tea"],"votes":[5],"seen":["x","y"]},
            {"id":3,"tags":["cup","mug"],"votes":[4,"9",6.0]},
            {"id":4,"tags":[]}],
        "wanted":["mug",3,"pot",null,6],"patterns":["(","^m",7,"t$"]}"#,
    );
    selects(
        &mut client,
        r#"$.posts[?(@.tags[*]=="tea")].id => [1,2]
        $.posts[?("pot"==@.tags.*)].id => [1]
        $.posts[?(@.tags[*]!="tea")].id => [3,4]
        $.posts[?(@.votes[*]>5)].id => [1,3]
        $.posts[?(@.votes[*]>=5)].id => [1,2,3]
        $.posts[?(@.votes[0,1]<4)].id => [1]
        $.posts[?(6<=@.votes[:])].id => [1,3]
        $.posts[?(@..*=="mug")].id => [3]
        $.posts[?(@.tags[*]=~"^.u")].id => [3]
        $.posts[?(@.tags[*]=~$.patterns[*])].id => [1,3]
        $.posts[?(@.tags[*]==@.seen[*])].id => [1]
        $.posts[?(@.tags[*]!=@.seen[*])].id => [2,3,4]
        $.posts[?(@.tags[*]==$.wanted[*])].id => [1,3]
        $.posts[?($.wanted[*]==@.votes[*])].id => [3]
        $.posts[?(@.id!=$.wanted[*])].id => [1,2,4]
        $.posts[?(@.tags[*])].id => [1,2,3]
        $.posts[?(@.votes[?(@>3)]<5)].id => [3]
        $.posts[?(@.tags[?(@==$.wanted[0])])].id => [3]
        posts[?(@.tags[*]=="mug")].id => 3"#,
    );
    assert_eq!(client.ask(r#"JSON.DEL k $.posts[?(@.tags[*]!="tea")]"#), Value::Int(2));
    selects(&mut client, "$.posts[*].id => [1,2]");
}

#[test]
fn values_of_each_type_compare_as_in_redis() {
    let (_server, mut client) = with_document(
        r#"[{"id":1,"a":false,"b":true},{"id":2,"a":null,"b":null},{"id":3,"a":["x"],"b":["x"]},
        {"id":4,"a":{"p":1,"q":"é"},"b":{"q":"é","p":1.0}},{"id":5,"a":"\n","b":"A"},{"id":6,"a":1,"b":"1"},
        {"id":7},{"id":8,"a":9007199254740993,"b":9007199254740992.0}]"#,
    );
    selects(
        &mut client,
        r#"$[?(@.a<@.b)].id => [1,5]
        $[?(@.a<=@.b)].id => [1,2,5]
        $[?(@.a==@.b)].id => [2,3,4]
        $[?(@.a!=@.b)].id => [1,5,6,7,8]
        $[?(@.a==$[2,3].b)].id => [3,4]
        $[?(@.b>false)].id => [1]
        $[?(@.a==null)].id => [2]
        $[?(@.a)].id => [1,2,3,4,5,6,8]
        $[?(@.id==7||@.id<3&&@.a==null)].id => [2,7]"#,
    );
}

#[test]
fn blanks_escapes_and_large_indexes_mean_what_they_do_in_redis() {
    let (_server, mut client) =
        with_document(r#"{"a":[0,1,2],"a ":"no","o":{"b":{"c":1}},"\\":2,"'\"":3,"x+$:1":4,"é":5," b":6}"#);
    selects(
        &mut client,
        r#"$.a [ 1 , 2 ]  => [1,2]
        $. o .. c => [1]
        $.o[ ? ( @ .c == 1 ) ] .c => [1]
        o .b. c => 1
        $.o[?(@c==1)].c => [1]
        $.o[?(@*==1)].c => [1]
        $.a[99999999999999999999] => []
        $.a[-99999999999999999999:99999999999999999999:99999999999999999999] => [0]
        $.a[-4] => [0]
        $.a[:-4] => []
        $["\\",'\'"',"'\""] => [2,3,3]
        $.x+$:1 => [4]
        $.é => [5]
        $[' b'] => [6]"#,
    );
}

#[test]
fn a_path_of_another_dialect_is_an_error_and_changes_nothing() {
    let document = r#"{"a":[{"n":1,"s":"x"},{"n":2}],"b":"\n"}"#;
    let (_server, mut client) = with_document(document);
    let paths = r#"$.a.length() ; a.length() ; $.a[*].n.sum() ; length($.a) ; $.a[0].n + 1 ; $.a[0].n*2 ; $.a,b
        $.a|$.b ; $.a b ; $.'b' ; $."b" ; $.a* ; $.a? ; @.a ; $.a(0) ; $.{a,b} ; $.a\.b ; $.a=1 ; $... ; $.
        $['\u0062'] ; $['\n'] ; $["\'"] ; $[?(@=="\n")] ; $.a[01] ; $.a[0:01] ; $.a[::-1] ; $.a[::0] ; $.a[- 1]
        $.a[?(@.n*2>2)] ; $.a[?(@.n!=1*2)] ; $.a[?(@.n in [1])] ; $.a[?(@ in [1])] ; $.a[?(length(@.s)!=1)]
        $.a[?(@.s.length()!=1)] ; $.a[?(@.'s'!='x')] ; $.a[?(@.n=1)] ; $.a[?(@.n===1)] ; $.a[?(false)]
        $.a[?(@.s=~/x/)] ; $.a[?(@.s=~"(")] ; $.a[?(@.s=~"(?=x)")] ; $.a[(@.length-1)]"#;
    for path in paths.lines().flat_map(|line| line.trim().split(" ; ")) {
        for command in [
            args!["JSON.GET", "k", path],
            args!["JSON.GET", "k", "$.b", path],
            args!["JSON.MGET", "k", path],
            args!["JSON.TYPE", "k", path],
            args!["JSON.SET", "k", path, "0"],
            args!["JSON.MERGE", "k", path, "0"],
            args!["JSON.DEL", "k", path],
        ] {
            let reply = shown(&client.must(&command));
            assert!(
                reply.starts_with("-ERR JSON Path error"),
                "{} {path}: {reply}",
                command[0].escape_ascii()
            );
        }
    }
    assert_eq!(client.ask("JSON.GET k"), Value::bulk(document));
}

#[test]
fn regular_expressions_know_unicode() {
    let (_server, mut client) = with_document(r#"["Émile","émile zola","٤٢","42","a\nb","","caféteria",42]"#);
    selects(
        &mut client,
        r#"$[?(@=~"(?i)^ÉMILE")] => ["Émile","émile zola"]
        $[?(@=~"^\\w+$")] => ["Émile","٤٢","42","caféteria"]
        $[?(@=~"^\d{2}$")] => ["٤٢","42"]
        $[?(@=~"^\\p{Lu}")] => ["Émile"]
        $[?(@=~"\\b(teria|zola)\\b")] => ["émile zola"]
        $[?(@=~"^.{2}$")] => ["٤٢","42"]
        $[?(@=~"(?m)^b$")] => ["a\nb"]
        $[?(@=~"^(x*)*$")] => [""]
        $[?(@=~"^[[:alpha:]&&[^a]]+$|^4")] => ["42"]"#,
    );
}

#[test]
fn usual_filters_work_on_a_large_document() {
    let entry = |n: u32| {
        let id = format!("{:08x}-12ab-4cde-8f01-{n:012x}", n.wrapping_mul(2_654_435_761));
        let mail = format!("user.{n}@example.org");
        json!({"n": n, "id": if n == 77 { "none".into() } else { id }, "mail": mail})
    };
    let items: Vec<_> = (0..5_000).map(entry).collect();
    let document = json!({"items": items, "max": 2, "wanted": (4_998..9_000).collect::<Vec<_>>()});
    let (_server, mut client) = with_document(&document.to_string());
    selects(
        &mut client,
        r#"$.items[?(@.id=~"^[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}$"&&@.n<2)].n => [0,1]
        $.items[?(!(@.id=~"(?i)[0-9A-F]{8}(-[0-9A-F]{4}){3}-[0-9A-F]{12}"))].n => [77]
        $.items[?(@.mail=~"^[\\w.+-]{1,64}@[a-z0-9.-]{1,253}\\.[a-z]{2,63}$"&&@.id=~"^n")].n => [77]
        $.items[?(@.n<$.max)].n => [0,1]
        $.items[?(@.n==$.wanted[*])].n => [4998,4999]"#,
    );
    let any: Vec<_> = (0..300).map(|n| format!("@.n=={}", 2 + 3 * n)).collect();
    assert_eq!(client.must(&args!["JSON.SET", "k", "$", r#"[{"n":1},{"n":899}]"#]), Value::ok());
    selects(&mut client, &format!("$[?({})].n => [899]", any.join("||")));
}

#[test]
fn a_regular_expression_that_takes_too_much_work_is_refused() {
    let (_server, mut client) = with_document(&json!(["ab".repeat(20_000)]).to_string());
    selects(
        &mut client,
        r#"$[?(@=~"^(a|b|ab)*c")] => []
        $[?(@=~"[ab]{9000}c")] => -ERR JSON Path error: the path needs too much work"#,
    );
}
