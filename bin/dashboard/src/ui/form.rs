//! Forms and buttons. Both send a POST request to the current page, with the name of the action in
//! the `do` field.

use askama::Template;
use shoal_api_types::terms::reword_error;

use super::blocks::alert;
use super::html::{Html, Tone};
use super::parts::hash;
use crate::input::BASE;
use crate::visit::Visit;

/// A button that performs an action, optionally after a confirmation.
#[derive(Debug, Default, Hash, Template)]
#[template(path = "ui/button.html")]
pub(crate) struct Button {
    label: String,
    action: &'static str,
    class: &'static str,
    fields: Vec<(&'static str, String)>,
    /// The question and the explanation in the confirmation dialog.
    confirmation: Option<(String, String)>,
}

impl Button {
    pub(crate) fn new(label: &str, action: &'static str) -> Self {
        Self { label: label.to_owned(), action, ..Self::default() }
    }

    /// Sends a hidden field, such as the name of the object in a table row.
    pub(crate) fn field(mut self, name: &'static str, value: impl Into<String>) -> Self {
        self.fields.push((name, value.into()));
        self
    }

    pub(crate) fn primary(self) -> Self {
        Self { class: "primary", ..self }
    }

    pub(crate) fn danger(self) -> Self {
        Self { class: "danger", ..self }
    }

    /// Asks for confirmation in a dialog, which works without JavaScript.
    pub(crate) fn confirm(self, question: impl Into<String>, consequence: impl Into<String>) -> Self {
        Self { confirmation: Some((question.into(), consequence.into())), ..self }
    }

    pub(crate) fn html(&self) -> Html {
        Html::of(self)
    }

    /// Returns an ID that stays the same across live updates, so that an open dialog stays open.
    fn dialog_id(&self) -> String {
        format!("confirm-{:x}", hash(&(self.action, &self.label, &self.fields)))
    }
}

#[derive(Debug)]
enum Control {
    /// An `<input>` of this type.
    Input(&'static str),
    /// A `<textarea>` with this number of rows.
    Area(u16),
    /// A `<select>` with these options.
    Select(Vec<String>),
    Hidden,
}

/// A labeled form control.
#[derive(Debug)]
pub(crate) struct Field {
    name: &'static str,
    label: &'static str,
    control: Control,
    value: String,
    hint: Html,
    is_required: bool,
    error: String,
}

impl Field {
    fn new(name: &'static str, label: &'static str, control: Control) -> Self {
        let (value, hint, error) = Default::default();
        Self { name, label, control, value, hint, is_required: false, error }
    }

    pub(crate) fn text(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Control::Input("text"))
    }

    pub(crate) fn number(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Control::Input("number"))
    }

    /// Returns a masked field. Unlike other fields, it is empty again after an error.
    pub(crate) fn password(name: &'static str, label: &'static str) -> Self {
        Self::new(name, label, Control::Input("password"))
    }

    /// Returns a multi-line field in a monospace font. Browsers submit its line breaks as CRLF.
    pub(crate) fn area(name: &'static str, label: &'static str, rows: u16) -> Self {
        Self::new(name, label, Control::Area(rows))
    }

    pub(crate) fn select(name: &'static str, label: &'static str, options: &[&str]) -> Self {
        Self::new(name, label, Control::Select(options.iter().map(|&option| option.to_owned()).collect()))
    }

    pub(crate) fn hidden(name: &'static str, value: impl Into<String>) -> Self {
        Self::new(name, "", Control::Hidden).value(value)
    }

    /// Sets the initial value.
    pub(crate) fn value(self, value: impl Into<String>) -> Self {
        Self { value: value.into(), ..self }
    }

    pub(crate) fn hint(self, hint: impl Into<Html>) -> Self {
        Self { hint: hint.into(), ..self }
    }

    pub(crate) fn required(self) -> Self {
        Self { is_required: true, ..self }
    }
}

/// A form with fields. After it was submitted, it shows the user's input and the error, if any. An
/// error from `HttpError::field(name, …)` appears next to that field.
#[derive(Debug, Template)]
#[template(path = "ui/form.html")]
pub(crate) struct Form {
    action: &'static str,
    submit: &'static str,
    fields: Vec<Field>,
    /// An error that belongs to no single field.
    error: Html,
    /// Whether live updates leave the form as it is.
    is_static: bool,
}

impl Form {
    /// Creates a form for an action that is unique on its page. `submit` labels the button.
    pub(crate) fn new(action: &'static str, submit: &'static str) -> Self {
        Self { action, submit, fields: Vec::new(), error: Html::default(), is_static: false }
    }

    pub(crate) fn field(mut self, field: Field) -> Self {
        self.fields.push(field);
        self
    }

    /// Sends the version of the object that the user has seen. Live updates do not replace it.
    pub(crate) fn based_on(self, visit: &Visit, current: String) -> Self {
        Self { is_static: true, ..self.field(Field::hidden(BASE, visit.next_base(current))) }
    }

    pub(super) fn action(&self) -> &'static str {
        self.action
    }

    /// Restores the submitted values and attaches the error.
    pub(super) fn restore(&mut self, visit: &Visit) {
        self.is_static = true;
        for field in self
            .fields
            .iter_mut()
            .filter(|field| !matches!(field.control, Control::Input("password") | Control::Hidden))
        {
            visit.form.get(field.name).unwrap_or_default().clone_into(&mut field.value);
        }
        let Some(error) = &visit.error else { return };
        let mut visible: Vec<&mut Field> =
            self.fields.iter_mut().filter(|field| !matches!(field.control, Control::Hidden)).collect();
        let (name, problem) = error.message.split_once(": ").unwrap_or_default();
        // The API names a field by its path, such as `Spec.TaskTemplate.ContainerSpec.Image`.
        let name = name.rsplit('.').next().unwrap_or(name);
        match (visible.iter().position(|field| field.name.eq_ignore_ascii_case(name)), &mut visible[..]) {
            (Some(at), fields) => problem.clone_into(&mut fields[at].error),
            (None, [only]) => only.error = reword_error(&error.message, &[]),
            (None, _) => self.error = alert(Tone::Bad, reword_error(&error.message, &[])),
        }
    }
}
