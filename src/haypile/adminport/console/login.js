// Sends the requests that need a login. The password is known until the page is closed or loaded again.

let authorization;

export const isKnown = () => authorization !== undefined;

// Takes the user and the password from a form.
export function take(form) {
  const utf8 = new TextEncoder().encode(`${form.user.value}:${form.password.value}`);
  authorization = `Basic ${btoa(String.fromCharCode(...utf8))}`;
  form.password.value = "";
}

// Sends `body` as JSON, if there is one. If the node refuses, the error has `status`.
export async function send(path, waitMs, body) {
  const answer = await fetch(path, {
    method: body ? "POST" : "GET",
    // The browser is to ask for no password of its own.
    credentials: "omit",
    headers: { ...(authorization && { Authorization: authorization }), "Content-Type": "application/json", "X-Haypile": "1" },
    body: body && JSON.stringify(body),
    signal: AbortSignal.timeout(waitMs),
  });
  const said = await answer.json();
  if ([401, 403, 429].includes(answer.status)) authorization = undefined;
  if (!answer.ok) throw Object.assign(new Error(said.error), { status: answer.status });
  return said;
}
