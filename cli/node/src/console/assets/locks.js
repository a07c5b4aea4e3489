// The locks view: the transactions that hold locks, and those that wait for them.

import { h } from "./dom.js";
import {
  address,
  badge,
  card,
  changed,
  clock,
  duration,
  empty,
  exact,
  keyText,
  loaded,
  muted,
  plural,
  table,
} from "./widgets.js";

export const locks = {
  title: "Locks",
  requests: ({ params: { prefix } }) => ({ locks: address("locks", { prefix }) }),
  render({ params, responses, update }) {
    const onsubmit = (event) => {
      event.preventDefault();
      location.hash = changed({ prefix: event.target.elements.prefix.value });
      delete responses.locks;
      update();
    };
    const input = h("input", {
      id: "prefix",
      type: "search",
      value: params.prefix,
      autocomplete: "off",
      autocapitalize: "off",
      spellcheck: "false",
      placeholder: "Key prefix (optional)",
      "aria-label": "Key prefix",
    });
    const scan = responses.locks?.data;
    const total = scan && muted(`${plural(scan.locks, "lock")} at ${clock(scan.at_ms)}`);
    return [
      // The key replaces typed text when the address changes, as with the Back button.
      h(
        "form",
        { role: "search", "data-key": params.prefix, onsubmit },
        input,
        h("button", "Scan"),
      ),
      card("lock-list", "Transactions with locks", total, loaded(responses.locks, list)),
    ];
  },
};

function list({ transactions, truncated, locks }) {
  if (!transactions.length) return empty("No transaction holds a lock on these keys.");
  const age = ({ age_ms }) => (age_ms < 1e3 ? `${age_ms} ms` : duration(age_ms));
  return [
    truncated &&
      h(
        "p.scope.warn",
        `Only the first ${locks} locks in key order are shown. Enter a prefix to see others.`,
      ),
    transactions.some((one) => one.expired) &&
      empty([
        "An expired lock is resolved by the next client that needs its key, or by ",
        h("code.command", "quorate txn resolve KEY"),
      ]),
    table(transactions, (one) => one.transaction, [
      ["Transaction", (one) => h("code", one.transaction)],
      ["Age", age, "number"],
      ["State", (one) => (one.expired ? badge("warn", "expired") : badge("good", "alive"))],
      ["Locks", (one) => exact(one.locks), "number"],
      ["Keys", keys, "wide"],
      ["Primary key", (one) => keyText(one.primary, "hidden", 24), "primary"],
      ["Blocks", waiters],
    ]),
  ];
}

const more = (number) => number > 0 && h("p.muted", `and ${exact(number)} more`);

function keys({ keys, locks, hidden }) {
  const line = ({ key, kind, contended }) =>
    h("p", keyText(key, "", Infinity), muted(` ${kind} `), contended && badge("warn", "contended"));
  return [
    keys.map(line),
    more(locks - hidden - keys.length),
    hidden > 0 && h("p.muted", `${plural(hidden, "key")} hidden: you lack the role read`),
  ];
}

function waiters({ waiters, waiting }) {
  if (!waiting) return null;
  return [waiters.map((waiter) => h("p", h("code", waiter))), more(waiting - waiters.length)];
}
