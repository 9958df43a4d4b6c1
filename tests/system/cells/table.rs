//! `tailwater cells init`, `add` and `show`.

use tailwater_tests::cells::steer;

use crate::cells::support::{add, keys, list, put, server, three_cells};

#[tokio::test]
async fn a_cluster_in_use_gets_a_cell_for_an_empty_range() {
    let (home, cell) = (server().await, server().await);
    assert_eq!([put(home.url(), "a").await, put(home.url(), "c").await], [2, 3]);
    let refusal = add(home.url(), cell.url(), "c").unwrap_err().to_string();
    assert!(refusal.contains("the home cell contains the key \"c\""), "{refusal}");
    // The refused cell can be given other keys, and every step may be repeated.
    for _ in 0..2 {
        add(home.url(), cell.url(), "b").unwrap();
    }
    assert!(put(home.url(), "b").await > 3);
    assert_eq!(keys(&list(cell.url()).await), ["a", "b", "c"]);
}

#[tokio::test]
async fn mistakes_are_refused_with_their_cause() {
    let (cells, used) = (three_cells().await, server().await);
    put(used.url(), "x").await;
    let (home, other, used) = (cells[0].url(), cells[1].url(), used.url());
    for (endpoint, words, cause) in [
        (used, &["show"][..], "this cluster is a single cell"),
        (home, &["add", "d", "--cell", used], "the new cell has the key \"x\""),
        (home, &["add", "b", "--cell", used, "--prefix", "d"], "the cell b already exists with different key ranges"),
        (home, &["add", "d", "--cell", used, "--prefix", "b1"], "overlaps: it would belong to both cells b and d"),
        (home, &["add", "d", "--cell", used, "--prefix", "d"], "the new cell has the key \"x\""),
        (home, &["add", "d", "--cell", home, "--prefix", "d"], "is already the home cell"),
        (home, &["add", "d", "--cell", other, "--prefix", "d"], "--cell points to the cell b"),
    ] {
        let refusal = steer(endpoint, words).unwrap_err().to_string();
        assert!(refusal.contains(cause), "{words:?}: {refusal}");
    }
    let shown: serde_json::Value = serde_json::from_str(&steer(other, &["show", "-w", "json"]).unwrap()).unwrap();
    let states: Vec<_> =
        shown.as_array().unwrap().iter().map(|cell| format!("{} {}", cell["name"], cell["state"])).collect();
    assert_eq!(states, [r#""home" "ready""#, r#""b" "ready""#, r#""c" "ready""#]);
}
