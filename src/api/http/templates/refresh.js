// Refreshes the page in place, which keeps the focus and the scroll positions. A hidden tab sends no requests.
const INTERVAL_MS = 5000;
const main = document.querySelector("main");

function update(node, fresh) {
  if (node.isEqualNode(fresh)) return;
  if (!node.cloneNode().isEqualNode(fresh.cloneNode())) return node.replaceWith(fresh);
  const [children, wanted] = [[...node.childNodes], [...fresh.childNodes]];
  wanted.forEach((child, index) => (children[index] ? update(children[index], child) : node.append(child)));
  children.slice(wanted.length).forEach((child) => child.remove());
}

// Returns the reason if the page was not updated.
async function load() {
  const response = await fetch(location.href, { signal: AbortSignal.timeout(INTERVAL_MS) });
  if (response.status === 401) location.reload();
  if (!response.ok) return `the node replied with status ${response.status}`;
  const page = new DOMParser().parseFromString(await response.text(), "text/html");
  if (!getSelection().isCollapsed) return "paused while text is selected";
  for (const part of ["title", "header", "main"]) update(document.querySelector(part), page.querySelector(part));
}

export async function refresh() {
  if (document.hidden) return;
  const reason = await load().catch(() => "the node does not respond");
  const time = main.querySelector("time").textContent;
  document.getElementById("stale").textContent = reason ? `Not updated since ${time} UTC: ${reason}` : "";
}

setInterval(refresh, INTERVAL_MS);
document.addEventListener("visibilitychange", refresh);
