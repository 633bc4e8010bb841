//! The inventory as people save and type it.

use std::path::Path;

use super::assert_contains;
use crate::inventory::Inventory;

const OTHER_NODES: &str = "\nnode 10.0.0.2\nnode 10.0.0.3\n";

fn parse(text: &str) -> Result<Inventory, String> {
    Inventory::parse(Path::new("/srv/prod"), &format!("{text}{OTHER_NODES}"))
        .map_err(|error| error.to_string())
}

/// Everything that the first node, the gateways and the other entries stand for.
fn meaning(inventory: &Inventory) -> String {
    let node = &inventory.nodes[0];
    let gateways = inventory.gateways.iter();
    let gateways = gateways.map(|gateway| {
        (
            &gateway.login,
            gateway.listeners(),
            &gateway.prefixes,
            &gateway.flags,
        )
    });
    format!(
        "{:?} {} {:?} {:?} {:?} {}",
        node.login,
        node.data,
        node.listeners(),
        Vec::from_iter(gateways),
        inventory.state_dir,
        inventory.is_cleartext
    )
}

#[test]
fn ordinary_spellings_mean_the_same() {
    for (typed, clean) in [
        ("node admin@a", "node a user=admin"),
        ("node [fd00::1]", "node fd00::1"),
        ("node admin@[fd00::1]", "node fd00::1 user=admin"),
        ("node a data=/srv//x/", "node a data=/srv/x"),
        ("Node\u{a0}\"a\" user='b'\r", "node a user=b"),
        ("node a # Bob's \"host", "node a"),
        ("node a\nstate Bob’s", "node a\nstate 'Bob’s'"),
        ("node a# rack 1", "node a"),
        ("node a\n\u{feff}TLS Off", "node a\ntls off"),
        ("node a\nstate \"/srv/state\"", "node a\nstate /srv/state"),
        (
            "node a\ngateway a credential=a prefix=\"shop/\" trusted-proxy='::1, ::2'",
            "node a\ngateway a credential=a prefix=shop/ trusted-proxy=::1,::2",
        ),
    ] {
        assert_eq!(
            meaning(&parse(typed).expect(typed)),
            meaning(&parse(clean).unwrap())
        );
    }
    let text = r#"node a
        state "/srv/Bob's #1 cluster" # why
        gateway a credential=a prefix=App\Jobs\ prefix='a#b' prefix=$a*b"#;
    let inventory = parse(text).unwrap();
    assert_eq!(inventory.state_dir, Path::new("/srv/Bob's #1 cluster"));
    assert_eq!(
        inventory.gateways[0].prefixes,
        [r"App\Jobs\", "a#b", "$a*b"]
    );
}

#[test]
fn an_ambiguous_entry_is_refused_with_a_spelling_that_works() {
    for (text, advice) in [
        ("node a # b\rtls off", "LF or CRLF"),
        ("node a\nstate o'neil/d'arcy", "double quotes"),
        ("node a:2222", "port=22"),
        ("node admin@a user=root", "user= is given twice"),
        ("node a user = admin", "user=VALUE"),
        ("node a\nstate /srv/a#b", "a space before a comment"),
        ("node a\nstate /srv/bob's", "double quotes"),
        ("node a\nstate “/srv/state”", "straight"),
        ("node a\nstate ''", "empty"),
        ("node a\nstate /srv/my state", "\"quotes\""),
        (
            "node a\ngateway a credential=a prefix=shop/,sale",
            "repeat prefix=",
        ),
        (
            "node a\ngateway a credential=a prefix='a --dir=b'",
            "no key can start",
        ),
        (
            "node a\ngateway b credential=a\ngateway B credential=a",
            "listed twice",
        ),
    ] {
        assert_contains(&parse(text).err().expect(text), advice);
    }
    let errors = parse(&"x\n".repeat(1_000)).err().unwrap();
    assert_eq!(errors.lines().count(), 20);
}

#[test]
fn a_rewritten_inventory_parses_back_and_no_text_panics() {
    let hosts = ["a", "'b'", "admin@c", "[fd00::1]", "\"u@[fd00::2]\""];
    let options = [
        "",
        "user='x'",
        "\"port=2222\"",
        "data=/srv/x/",
        "admin=' [::1]:9'",
        "# it's",
        "# \"a\" #",
    ];
    let junk = [
        "", "\"", "'", "\\", "#", "@", "[", "=", "\r", "\0", "\u{feff}", "é", "\n", "state ",
    ];
    let mut random = fastrand::Rng::with_seed(1);
    let mut entry = || {
        let mut text = random.choice(hosts).unwrap().to_owned();
        for _ in 0..random.u8(..3) {
            text += random.choice([" ", "\t", "\u{a0} "]).unwrap();
            text += random.choice(options).unwrap();
        }
        if random.u8(..3) == 0 {
            let offset = text.floor_char_boundary(random.usize(..=text.len()));
            text.insert_str(offset, random.choice(junk).unwrap());
        }
        text
    };
    let mut rewritten = 0;
    for _ in 0..5_000 {
        let (old, new) = (format!("node {}", entry()), entry());
        if let Ok(inventory) = parse(&old)
            && let Ok(changed) = inventory.with_node(0, &new)
        {
            let again = Inventory::parse(&changed.path, &changed.text).expect(&changed.text);
            assert_eq!(meaning(&again), meaning(&changed), "{old:?} {new:?}");
            rewritten += 1;
        }
    }
    assert!(rewritten > 1_000, "{rewritten}");
}
