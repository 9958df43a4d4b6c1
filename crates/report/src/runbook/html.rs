//! Renders the runbook for `/ui/runbook`.
//!
//! A node has no other page of the manual. So a link to one becomes text, followed by the page's path.

use pulldown_cmark::{Event, Options, Parser, Tag, TagEnd};

use super::{MARKDOWN, anchor};

/// Returns the runbook as HTML, without a frame.
pub(crate) fn render() -> String {
    render_markdown(MARKDOWN)
}

fn render_markdown(markdown: &str) -> String {
    let mut events = Vec::new();
    let mut heading_at = 0;
    let mut other_page = None;
    for event in Parser::new_ext(markdown, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Heading { .. }) => {
                heading_at = events.len();
                events.push(event);
            }
            Event::End(TagEnd::Heading(_)) => {
                set_id(&mut events[heading_at..]);
                events.push(event);
            }
            Event::Start(Tag::Link { dest_url, .. }) if !dest_url.starts_with('#') => {
                other_page = Some(path_in_manual(&dest_url));
            }
            Event::End(TagEnd::Link) => match other_page.take() {
                Some(path) => events.extend([
                    Event::InlineHtml(" <small>".into()),
                    Event::Text(format!("(manual: {path})").into()),
                    Event::InlineHtml("</small>".into()),
                ]),
                None => events.push(event),
            },
            _ => events.push(event),
        }
    }
    let mut html = String::new();
    pulldown_cmark::html::push_html(&mut html, events.into_iter());
    html
}

/// `heading` has the event that starts a heading, and then its content.
fn set_id(heading: &mut [Event<'_>]) {
    let words = heading.iter().filter_map(|event| match event {
        Event::Text(text) | Event::Code(text) => Some(&**text),
        _ => None,
    });
    let name = anchor(&words.collect::<String>());
    if let Some(Event::Start(Tag::Heading { id, .. })) = heading.first_mut() {
        *id = Some(name.into());
    }
}

/// Turns a link of the runbook, which lies in `operating/`, into a path from the top of the manual.
fn path_in_manual(link: &str) -> String {
    let link = link.replace(".md", "");
    link.strip_prefix("../").map_or_else(|| format!("operating/{link}"), str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_links_within_the_page_stay_links() {
        let html = render_markdown("## It `can't`\n[a](#it-cant), [b](backup.md#c) and [d](../reference/limits.md)");
        let expected = "<h2 id=\"it-cant\">It <code>can't</code></h2>\n<p><a href=\"#it-cant\">a</a>, \
                        b <small>(manual: operating/backup#c)</small> and \
                        d <small>(manual: reference/limits)</small></p>\n";
        assert_eq!(html, expected);
    }

    #[test]
    fn every_link_of_the_runbook_leads_to_a_heading() {
        let html = render();
        let links: Vec<_> = html.split("href=\"").skip(1).filter_map(|rest| rest.split('"').next()).collect();
        assert!(links.contains(&"#loss-of-a-majority"));
        for link in links {
            assert!(link.strip_prefix('#').is_some_and(|id| html.contains(&format!(" id=\"{id}\""))), "{link}");
        }
    }
}
