//! The editor for a stack file.

use std::collections::BTreeSet;

use askama::Template;
use shoal_api::extension::{HttpError, Permission};
use shoal_control::release_admission::check_dialect;
use shoal_stack::compose::UNTRUSTED_FILE_NAME;

use super::{NEW, source};
use crate::links;
use crate::ui::{Html, Page, Tone, alert, link, markup};
use crate::visit::Visit;

const EXAMPLE: &str = "\
services:
  web:
    image: nginx:alpine
    ports:
      - \"8080:80\"
    deploy:
      replicas: 2
";
/// Maximum number of errors, warnings or names in one message.
const LISTED_MAX: usize = 20;
/// Limits the size of the page for a text that is mostly line breaks.
const NUMBERED_LINES_MAX: usize = 20_000;

#[derive(Template)]
#[template(path = "stack_editor.html")]
struct Editor<'a> {
    /// The value of the name field, which only a new stack has.
    name: Option<&'a str>,
    /// The names to suggest.
    suggestions: Vec<&'a String>,
    text: &'a str,
    base: String,
    errors: Html,
    /// Numbers of the lines that have errors.
    marked: BTreeSet<usize>,
    cancel: String,
    /// The name under which the browser keeps a draft of the text.
    draft: &'a str,
    /// The owner of the draft. Empty for a local administrator.
    user: String,
    /// Whether the text comes from the browser, so that it supersedes the draft.
    is_submitted: bool,
}

impl Editor<'_> {
    fn line_count(&self) -> usize {
        self.text.split('\n').take(NUMBERED_LINES_MAX).count()
    }

    fn is_marked(&self, line: &usize) -> bool {
        self.marked.contains(line)
    }
}

/// Splits a message about the file into its line number, if it has one, and the rest.
pub(super) fn locate(message: &str) -> (Option<usize>, &str) {
    let Some((position, rest)) = message.strip_prefix(UNTRUSTED_FILE_NAME).and_then(|it| it.split_once(": "))
    else {
        return (None, message);
    };
    (position.trim_start_matches(':').parse().ok(), rest)
}

pub(super) fn list(items: impl ExactSizeIterator<Item = Html>) -> Html {
    let more = items.len().checked_sub(LISTED_MAX).filter(|more| *more > 0);
    let items = items.take(LISTED_MAX).chain(more.map(|more| format!("and {more} more").into()));
    markup!("<ul>{}</ul>", items.map(|item| markup!("<li>{}</li>", item)).collect::<Html>())
}

/// Shows the editor for `stack`, or for a new one.
pub(crate) async fn show(visit: &Visit, stack: Option<&str>) -> Result<Page, HttpError> {
    let mut page = Page::new(stack.map_or_else(|| "New stack".to_owned(), |stack| format!("Edit {stack}")));
    page.without_updates().handles_error().crumb("Stacks", "/ui/stacks");
    if let Some(stack) = stack {
        page.crumb(stack, &links::stack(stack));
    }
    let text = match stack {
        // Nothing may fail from here on, or the user's text would be lost.
        _ if !visit.action().is_empty() => visit.text("text"),
        Some(stack) => initial_text(visit, stack, &mut page).await?,
        None => visit.context.require(Permission::Deploy).map(|()| EXAMPLE.to_owned())?,
    };
    let tenants = visit.context.tenants().filter_map(|name| visit.state.tenants().get(name));
    let stacks = tenants.flat_map(|tenant| &tenant.stacks);
    let suggestions: Vec<&String> =
        stacks.filter(|it| source::revision(&visit.state, it).is_empty()).collect();
    let name = visit.form.get("name").or_else(|| suggestions.first().map(|name| name.as_str()));
    let errors: Vec<_> = visit.error.iter().flat_map(|error| error.message.lines()).map(locate).collect();
    let editor = Editor {
        name: stack.is_none().then(|| name.unwrap_or_default()),
        suggestions,
        text: &text,
        base: stack.map(|stack| visit.next_base(source::revision(&visit.state, stack))).unwrap_or_default(),
        errors: if errors.is_empty() {
            Html::default()
        } else {
            alert(Tone::Bad, list(errors.iter().map(error)))
        },
        marked: errors.iter().filter_map(|(line, _)| *line).collect(),
        cancel: stack.map_or_else(|| "/ui/stacks".to_owned(), links::stack),
        draft: stack.unwrap_or(NEW),
        user: crate::owner(&visit.context).unwrap_or_default(),
        is_submitted: !visit.action().is_empty(),
    };
    page.block("editor", Html::of(&editor));
    Ok(page)
}

fn error(&(line, message): &(Option<usize>, &str)) -> Html {
    match line {
        Some(line) => {
            markup!(r##"<a href="#text" data-line="{0}">Line {0}</a>: {1}"##, line.to_string(), message)
        }
        None => message.into(),
    }
}

/// Returns the saved file or a generated one, with a warning if it may not match the stack.
async fn initial_text(visit: &Visit, stack: &str, page: &mut Page) -> Result<String, HttpError> {
    visit.context.require(Permission::Deploy)?;
    check_dialect(&visit.state, stack, false).map_err(|error| HttpError::conflict(error.to_string()))?;

    let saved = source::saved(visit, stack).await?;
    let Some(saved) = saved.filter(|_| visit.parameter("from") != "services") else {
        if source::revision(&visit.state, stack).is_empty() {
            return Err(HttpError::not_found(format!("stack {stack} not found")));
        }
        return Ok(generated_text(visit, stack, page).await);
    };
    if let Some(doubt) = saved.doubt {
        let notice = markup!(
            "<b>This file may be out of date.</b> {} Deploying it can undo later changes. You can also {}.",
            doubt,
            link("generate a file from the running services", &visit.url_with(&[("from", "services")])),
        );
        page.block("origin", alert(Tone::Warning, notice));
    }
    Ok(saved.text)
}

async fn generated_text(visit: &Visit, stack: &str, page: &mut Page) -> String {
    let origin = markup!(
        "<b>This file was generated from the running services.</b> It has no comments, depends_on or \
         pre_start, and it refers to secrets and configs as external."
    );
    let (text, notice) = match source::generate(visit, stack).await {
        Ok(export) if export.omitted.is_empty() => (export.text, alert(Tone::Info, origin)),
        Ok(export) => {
            let omitted = list(export.omitted.iter().map(Html::from));
            let notice = markup!("{} Add these settings, or deploying it removes them:{}", origin, omitted);
            (export.text, alert(Tone::Warning, notice))
        }
        Err(error) => {
            let cause = locate(error.message.lines().next().unwrap_or_default()).1;
            let notice = format!(
                "Failed to generate a file from the running services: {cause}. Paste the stack's file."
            );
            (String::new(), alert(Tone::Warning, notice))
        }
    };
    page.block("origin", notice);
    text
}
