// Keeps an open page up to date, shows times as local ones, and asks questions in a dialog.
// Pages work without it. All HTML comes from the server's templates; nothing here makes any from data.
"use strict";

const root = document.documentElement;
const $ = (selector, within = document) => within.querySelector(selector);
if (localStorage.theme) root.dataset.theme = localStorage.theme; // before the first paint

function switchTheme() {
  const preferred = matchMedia("(prefers-color-scheme: dark)").matches ? "dark" : "light";
  root.dataset.theme = localStorage.theme = (root.dataset.theme ?? preferred) === "dark" ? "light" : "dark";
}

// ---- times

const relative = new Intl.RelativeTimeFormat("en", { style: "short" });
const UNITS = [["day", 86400], ["hour", 3600], ["minute", 60]];

function ago(date) {
  const seconds = (date - Date.now()) / 1000;
  const [unit, size] = UNITS.find(([, size]) => Math.abs(seconds) >= size) ?? [];
  return unit ? relative.format(Math.round(seconds / size), unit) : seconds > 2 ? "in a moment" : "just now";
}

function clock(date) {
  const time = date.toLocaleTimeString("en-GB");
  if (date.toDateString() === new Date().toDateString()) return time;
  const year = date.getFullYear() === new Date().getFullYear() ? undefined : "numeric";
  return `${date.toLocaleDateString("en-GB", { day: "numeric", month: "short", year })} ${time}`;
}

function showTimes(within) {
  for (const time of within.querySelectorAll("time")) {
    const date = new Date(time.dateTime);
    time.textContent = time.classList.contains("ago") ? ago(date) : clock(date);
    time.title = date.toString();
  }
}

// ---- live parts

function parsed(html) {
  const template = document.createElement("template");
  template.innerHTML = html;
  showTimes(template.content);
  return template.content;
}

// Makes the children of `old` like those of `fresh`. What stays keeps its focus, selection and typed text.
function patch(old, fresh) {
  const keyOf = (node) => node.dataset?.key ?? node.id ?? "";
  const fits = (node, other) => node.nodeName === other.nodeName && keyOf(node) === keyOf(other);
  let next = old.firstChild;
  for (const wanted of [...fresh.childNodes]) {
    let found = next;
    while (found && !fits(found, wanted) && keyOf(wanted)) found = found.nextSibling;
    if (!found || !fits(found, wanted)) {
      old.insertBefore(wanted, next);
      continue;
    }
    while (next !== found) next = removed(next);
    next = found.nextSibling;
    if (found.nodeType === Node.ELEMENT_NODE) patchElement(found, wanted);
    else if (found.data !== wanted.data) found.data = wanted.data;
  }
  while (next) next = removed(next);
}

function patchElement(old, fresh) {
  for (const { name } of [...old.attributes]) {
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  }
  for (const { name, value } of fresh.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  patch(old, fresh);
}

function removed(node) {
  const next = node.nextSibling;
  node.remove();
  return next;
}

function tellStale(why) {
  $("#stale").hidden = !why;
  $("#stale").textContent = why ? `This page is not up to date: ${why}.` : "";
  $("#beat").textContent = why ? "" : "Live";
}

let source, retry;

// A browser opens only six connections to a server, so a hidden tab gives its own back.
function listen() {
  source?.close();
  clearTimeout(retry);
  const main = $("main");
  if (document.hidden || !main.dataset.live) return;
  let failure = "";
  source = new EventSource(main.dataset.live);
  source.onopen = () => $("#stale").hidden && tellStale("");
  source.onmessage = ({ data }) => {
    const followsChat = $("main > .chat") && scrollY > 0 && innerHeight + scrollY > root.scrollHeight - 40;
    patch(main, parsed(JSON.parse(data)));
    if (followsChat) scrollTo(0, root.scrollHeight);
    tellStale((failure = ""));
  };
  source.addEventListener("failure", ({ data }) => (failure = JSON.parse(data).message));
  source.onerror = () => {
    const isRefused = source.readyState === EventSource.CLOSED;
    tellStale(failure || (isRefused ? "the server refuses it; load it again" : "the server does not answer"));
    source.close();
    retry = setTimeout(listen, failure ? 3000 : 1500);
  };
}

// ---- questions

async function fetched(address, options) {
  const response = await fetch(address, options);
  return [response, parsed(await response.text())];
}

async function ask(link) {
  const [response, page] = await fetched(link.href);
  if (response.redirected) return location.assign(response.url); // to the login
  $("dialog").replaceChildren($(".question", page));
  if (!$("dialog").open) $("dialog").showModal();
}

// If it is refused, the dialog stays with what was typed.
async function answer(form) {
  const button = $("button", form), problem = $(".problem", form);
  button.disabled = true;
  try {
    const body = new URLSearchParams(new FormData(form));
    const [response, page] = await fetched(form.action, { method: "POST", body });
    if (response.redirected) return location.assign(response.url);
    problem.textContent = $(".problem", page)?.textContent ?? `The server has failed (${response.status}).`;
  } catch {
    problem.textContent = "The server did not answer. It may have been done, so look before you try again.";
  }
  problem.hidden = button.disabled = false;
}

addEventListener("click", (event) => {
  const { target } = event;
  if (target.closest("#theme")) switchTheme();
  if (target.closest("[data-asks]") && !event.ctrlKey && !event.metaKey) {
    event.preventDefault();
    ask(target.closest("a")).catch(() => location.assign(target.closest("a").href));
  } else if (target.closest("dialog [data-closes]")) {
    event.preventDefault();
    $("dialog").close();
  }
});

addEventListener("submit", (event) => {
  if (!event.target.closest("dialog")) return;
  event.preventDefault();
  answer(event.target);
});

addEventListener("DOMContentLoaded", () => {
  showTimes(document);
  setInterval(() => showTimes(document), 20_000);
  $(".tabs [aria-current]")?.scrollIntoView({ block: "nearest", inline: "nearest" });
  if ($("main > .chat")) scrollTo(0, root.scrollHeight);
  document.addEventListener("visibilitychange", listen);
  listen();
});
