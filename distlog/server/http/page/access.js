// Users and rules, and the login.

import { get, send } from "./api.js";
import { h, patch } from "./dom.js";
import { badge, empty, field, form, heading, problem, section, table } from "./parts.js";

const DENY = "deny-";

/** Load each list once, because the audit log records these calls. @param {import("./parts.js").Place} place */
export function accessView({ root, signal }) {
  /** @template T @param {Promise<T>} loading @param {(result: T) => import("./dom.js").Child} draw */
  const once = (loading, draw) => {
    const region = h("div", { class: "stack" });
    loading.then(
      (result) => patch(region, draw(result)),
      (error) => patch(region, problem(error)),
    );
    return region;
  };
  const users = once(get("/v1/users", {}, signal), ({ users }) =>
    users.length
      ? table(
          users,
          { Name: (each) => h("strong", {}, each.name), Passwords: (each) => each.mechanisms.map((name) => badge(name)) },
          "users",
        )
      : empty("No users", "A user logs in with a password. Clients with a certificate need none.", "distlog user add alice"),
  );
  const rules = once(get("/v1/rules", {}, signal), ({ rules }) =>
    rules.length
      ? table(rules, {
          Subject: (each) => h("strong", {}, each.subject),
          Effect: (each) => (each.action.startsWith(DENY) ? badge("denies", "error") : "allows"),
          Action: (each) => (each.role ? "act as" : badge(each.action.replace(DENY, "").replace("*", "everything"))),
          Resource: (each) => h("code", {}, each.role || each.resource),
        })
      : empty(
          "No ACL rules",
          "Every client that can connect may do everything. Begin with a rule for yourself.",
          "distlog acl add alice '*' '*'",
        ),
  );
  root.append(heading("Access", "Users and their permissions"), section("Users", users), section("ACL rules", rules));
}

/** @param {HTMLElement} root @param {import("./api.js").Got<"/v1/session">} session @param {() => Promise<void>} done */
export function loginView(root, session, done) {
  const fields = [
    field("User", h("input", { name: "user", required: true, autocomplete: "username", autocapitalize: "none" })),
    field("Password", h("input", { name: "password", type: "password", required: true, autocomplete: "current-password" })),
  ];
  const token = field("Token", h("input", { name: "token", type: "password", required: true, autocomplete: "off" }));
  /** @param {HTMLElement[]} inputs @param {string} label */
  const login = (inputs, label) =>
    form(inputs, h("button", { class: "primary" }, label), (values) => send("post", "/v1/session", {}, values).then(done));
  const forms = [session.can_log_in && login(fields, "Log in"), session.takes_tokens && login([token], "Use token")];
  const content = forms.some(Boolean)
    ? forms
    : h("p", {}, "This node takes no passwords here. Install a client certificate in your browser, and load the page again.");
  root.append(h("div", { class: "card padded stack login" }, heading("Log in", `to the node ${session.node_id}`), content));
  root.querySelector("input")?.focus();
}
