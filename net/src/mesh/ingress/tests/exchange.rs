//! Checks the guarantees of `Exchange::new` on generated requests.

use proptest::prelude::*;
use proptest::sample::select;
use shoal_model::{normalize_path, strip_path_prefix};

use crate::mesh::ingress::invariants::check;

const NAMES: &[&str] = &[
    "Connection",
    "Content-Length",
    "Cookie",
    "Forwarded",
    "HTTP2-Settings",
    "Keep-Alive",
    "Proxy_Authorization",
    "TE",
    "Transfer-Encoding",
    "Transfer_Encoding",
    "Upgrade",
    "X-Forwarded-For",
    "X-Forwarded-Host",
    "X-Forwarded-Prefix",
    "X-Forwarded-Proto",
    "X-Real-IP",
    "X.Forwarded.Port",
    "X_Forwarded_For",
    "X_Replaced_Path",
];
const ITEMS: &[&str] = &[
    "",
    "0",
    "1.2.3.4",
    "Chunked",
    "Host",
    "Upgrade",
    "X-Forwarded-For",
    "gzip",
    "h2c",
    "https",
    "trailers",
];

fn header() -> impl Strategy<Value = String> {
    let any = (select(NAMES), prop::collection::vec(select(ITEMS), 1..3));
    prop_oneof![
        8 => any.prop_map(|(name, items)| format!("{name}: {}\r\n", items.join(", "))),
        1 => Just("Transfer-Encoding: chunked\r\nContent-Length: 5\r\n".to_owned()),
        1 => "Connection: Upgrade\r\nUpgrade: (websocket|h2c|H2C)(, h2c|, other|, é)?\r\n",
    ]
}

fn request() -> impl Strategy<Value = String> {
    let target = r"(http://a\.test)?/(/|\.|\.\.|%2e|%2F|%25|%61|;|a){0,8}(\?[a/.%]{0,4})?";
    let host = prop_oneof![
        3 => r"(a\.test|A\.Test\.|\[::1\])(:80)?",
        1 => r"(a\.test|\.|:|::1|80|@|\[|\]|\[a\.test\]){1,6}",
    ];

    (target, host, prop::collection::vec(header(), 0..6)).prop_map(|(target, host, headers)| {
        format!("POST {target} HTTP/1.1\r\nHost: {host}\r\n{}\r\n", headers.concat())
    })
}

proptest! {
    #[test]
    fn no_spelling_reaches_a_closed_path(
        paths in prop::collection::vec(
            r"/(api|%61pi)?(/|%2f|%252F|\\|%5C|;|%3B|x|\.){0,3}(a|%61|%2561)dmin(/|%2F|;|%3b|\.\.|x){0,3}",
            2,
        ),
    ) {
        for path in paths {
            check(0, format!("GET {path} HTTP/1.1\r\nHost: a.test\r\n\r\n").as_bytes());
        }
    }

    #[test]
    fn prefix_is_stripped_from_exactly_the_spellings_that_have_it(
        path in "/(/|a|%61|%2f|é|%c3%A9){0,6}",
        prefix in "/(a|%2F|%C3%A9)(/|/a)?",
    ) {
        let normal = normalize_path(&path).unwrap();
        let rest = strip_path_prefix(&path, &prefix);
        prop_assert_eq!(rest.is_some(), normal.starts_with(&prefix));

        if let Some(rest) = rest {
            let joined = prefix + rest;
            prop_assert_eq!(normalize_path(&joined).unwrap(), normal);
        }
    }

    #[test]
    fn accepted_request_is_unambiguous_and_describes_its_real_client(flags in 0..8u8, request in request()) {
        check(flags, request.as_bytes());
    }

    #[test]
    fn ordinary_request_is_accepted(
        flags in 0..8u8,
        target in r"(/{1,2}[a-z]{1,4}(%2f|%41|;|%25|\.\.)?){1,3}",
        host in r"[a-z]{1,8}\.test(:8080)?",
    ) {
        let request = format!("GET {target} HTTP/1.1\r\nHost: {host}\r\nAccept: */*\r\n\r\n");
        prop_assert!(check(flags, request.as_bytes()));
    }
}
