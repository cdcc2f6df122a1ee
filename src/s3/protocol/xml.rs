//! Reads the documents of requests, and writes those of answers.
//!
//! Holds: a document has a bounded depth and number of elements, and no entities of its own. Every text
//! that is written is escaped.

use std::fmt::Display;

use quick_xml::Reader;
use quick_xml::escape::resolve_xml_entity;
use quick_xml::events::Event;

use super::error::{Code, Error, Result};

/// No document of S3 is nested deeper.
const DEPTH_MAX: usize = 8;
/// Enough for 10,000 parts, each with a number, an ETag and all checksums.
const ELEMENTS_MAX: usize = 80_001;

#[derive(Debug, Default)]
pub(crate) struct Element {
    pub(crate) name: String,
    pub(crate) text: String,
    pub(crate) children: Vec<Element>,
}

fn malformed(why: impl Display) -> Error {
    Code::MalformedXML.because(format!("the XML is not valid: {:.200}", why.to_string()))
}

impl Element {
    /// Reads a document whose outermost element is `root`.
    pub(crate) fn parse(bytes: &[u8], root: &str) -> Result<Self> {
        let mut reader = Reader::from_str(str::from_utf8(bytes).map_err(malformed)?);
        reader.config_mut().expand_empty_elements = true;
        let mut current = Self::default();
        let mut above = Vec::new();
        let mut count = 0;
        loop {
            match reader.read_event().map_err(malformed)? {
                Event::Start(start) if above.len() < DEPTH_MAX && count < ELEMENTS_MAX => {
                    let new = Self { name: start.local_name().into_inner().to_owned(), ..Self::default() };
                    above.push(std::mem::replace(&mut current, new));
                    count += 1;
                }
                Event::End(_) => {
                    let outer = above.pop().ok_or_else(|| malformed("an element ends that has not begun"))?;
                    let ended = std::mem::replace(&mut current, outer);
                    current.children.push(ended);
                }
                Event::Text(text) => current.text.push_str(&text),
                Event::CData(text) => current.text.push_str(&text),
                Event::GeneralRef(name) => match name.resolve_char_ref().map_err(malformed)? {
                    Some(character) => current.text.push(character),
                    None => {
                        current.text +=
                            resolve_xml_entity(&name).ok_or_else(|| malformed("unknown entity"))?
                    }
                },
                Event::Decl(_) | Event::Comment(_) | Event::PI(_) => {}
                Event::Eof => break,
                _ => return Err(malformed("it is too deep, has too many elements, or has a DOCTYPE")),
            }
        }
        let top = current.children.pop().filter(|top| top.name == root);
        let top = if above.is_empty() && current.children.is_empty() { top } else { None };
        top.ok_or_else(|| malformed(format!("it must be one whole element {root}")))
    }

    pub(crate) fn all(&self, name: &str) -> impl Iterator<Item = &Self> {
        self.children.iter().filter(move |child| child.name == name)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.all(name).next().map(|child| child.text.as_str())
    }

    pub(crate) fn required(&self, name: &str) -> Result<&str> {
        self.get(name).ok_or_else(|| malformed(format!("{} lacks {name}", self.name)))
    }

    /// The children with these names, if the element has nothing else, and none of them twice.
    pub(crate) fn only<const N: usize>(&self, names: [&str; N]) -> Result<[Option<&Self>; N]> {
        let mut found = [None; N];
        for child in self.elements()? {
            let at = names.iter().position(|name| *name == child.name);
            let at = at.ok_or_else(|| Error::not_offered(format!("{:.64} in {}", child.name, self.name)))?;
            if found[at].replace(child).is_some() {
                return Err(malformed(format!("{} has {} twice", self.name, child.name)));
            }
        }
        Ok(found)
    }

    /// The children, if there is no text between them.
    pub(crate) fn elements(&self) -> Result<&[Self]> {
        let all = self.text.trim().is_empty().then_some(&self.children[..]);
        all.ok_or_else(|| malformed(format!("{} has text outside of its elements", self.name)))
    }
}

/// The text of an element without children; empty if the element is missing.
pub(crate) fn text_of(element: Option<&Element>) -> Result<&str> {
    let Some(Element { name, text, children }) = element else { return Ok("") };
    if children.is_empty() { Ok(text) } else { Err(malformed(format!("{name} must be a text"))) }
}

/// A document that is being written.
pub(crate) struct Xml {
    text: String,
    open: Vec<&'static str>,
}

impl Xml {
    pub(crate) fn new(root: &'static str) -> Self {
        // SDKs do not recognise these two in a namespace.
        let space = if matches!(root, "Error" | "PostResponse") {
            ""
        } else {
            r#" xmlns="http://s3.amazonaws.com/doc/2006-03-01/""#
        };
        Self {
            text: format!("<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<{root}{space}>"),
            open: vec![root],
        }
    }

    /// Begins an element. Attributes may follow its name.
    pub(crate) fn open(&mut self, tag: &'static str) -> &mut Self {
        self.text.extend(["<", tag, ">"]);
        self.open.extend(tag.split(' ').next());
        self
    }

    pub(crate) fn close(&mut self) -> &mut Self {
        self.text.extend(self.open.pop().into_iter().flat_map(|name| ["</", name, ">"]));
        self
    }

    pub(crate) fn add(&mut self, name: &'static str, value: impl Display) -> &mut Self {
        self.open(name).escape(&value.to_string());
        self.close()
    }

    pub(crate) fn add_all(
        &mut self,
        name: &'static str,
        values: impl IntoIterator<Item: Display>,
    ) -> &mut Self {
        values.into_iter().fold(self, |xml, value| xml.add(name, value))
    }

    pub(crate) fn add_user(&mut self, tag: &'static str, uid: u32) -> &mut Self {
        self.open(tag).add("ID", uid).add("DisplayName", uid).close()
    }

    fn escape(&mut self, text: &str) {
        for character in text.chars() {
            match character {
                '<' => self.text += "&lt;",
                '>' => self.text += "&gt;",
                '&' => self.text += "&amp;",
                '\0'..='\x1f' => self.text += &format!("&#{};", u32::from(character)),
                _ => self.text.push(character),
            }
        }
    }

    pub(crate) fn finish(&mut self) -> String {
        while !self.open.is_empty() {
            self.close();
        }
        std::mem::take(&mut self.text)
    }
}
