// The web UI's entry point: initializes the page and follows the cluster's status stream.

import { unfinishedResponses } from "./chat-actions.js";
import { onStorageError } from "./chat-database.js";
import "./chat-import.js";
import { loadChatList, showChatPanel } from "./chat-list.js";
import { migrateChats } from "./chat-migration.js";
import { happened, showCluster } from "./cluster.js";
import { holdMessages } from "./composer.js";
import "./conversation.js";
import { onLinkLost } from "./drafting.js";
import { byId, say } from "./element.js";
import { events, pause } from "./events.js";
import { enter, isGuest, isShutOut, showGuest, tryAnotherWay } from "./guest.js";
import "./invitation.js";
import { keepKey } from "./keys.js";
import { followModels } from "./models.js";
import { restoreOpenChat } from "./open-chat.js";
import { showGuests } from "./phone.js";
import { syncResponses } from "./responses.js";
import { showLost, showUpkeep } from "./upkeep.js";

const AGAIN_SECONDS = 2;
const narrow = matchMedia("(max-width: 56rem)");

// On a phone, the sidebar is collapsed to one line until the user opens it.
const fold = () => (byId("cluster").open = byId("device-folded").open = !narrow.matches);
narrow.addEventListener("change", fold);
fold();

onStorageError((error) => say("not-kept", `This browser cannot store the chat: ${error.message.replace(/\.$/, "")}. To keep it, export it before you close this tab.`));
const migrate = () => migrateChats().catch((error) => say("not-kept", `Chats from an earlier version could not be moved yet: ${error.message}`));
showChatPanel();
holdMessages(migrate().then(restoreOpenChat)).then(loadChatList).then(syncResponses);
addEventListener("focus", migrate);

// Browsers allow six connections per server across all tabs, so a hidden tab closes its status stream.
const inSight = () =>
  new Promise((done) => {
    const look = () => {
      if (document.hidden) return;
      document.removeEventListener("visibilitychange", look);
      done();
    };
    document.addEventListener("visibilitychange", look);
    look();
  });
let watching = new AbortController();
document.addEventListener("visibilitychange", () => document.hidden && watching.abort());
onLinkLost(() => watching.abort()); // the first event of a new stream tells whether another tab has the link
addEventListener("pagehide", () => watching.abort());
addEventListener("pageshow", ({ persisted }) => persisted && location.reload());

// Reload after a server upgrade. Chats and running responses survive a reload.
let version = null;
function compare(served) {
  const older = version && version !== served;
  version = served;
  if (!older) return;
  if (unfinishedResponses().length || !byId("not-kept").hidden || byId("question").value) happened("A new version of the web UI is available. Reload when you are ready.", true);
  else location.reload();
}

function showAll(event) {
  showCluster(event.cluster);
  showGuests(event.guests);
  showUpkeep(event.up);
  return followModels(event);
}

async function watch() {
  for (let lost = false; ; ) {
    await inSight();
    watching = new AbortController();
    try {
      await enter();
      // Guests use POST, because Cloudflare's quick tunnels buffer the event stream of a GET.
      for await (const event of events("/dsdp/cluster", isGuest() ? null : undefined, watching.signal)) {
        if (lost) happened("Reconnected to the server.");
        lost = false;
        compare(event.page);
        if (event.guest) showGuest(event.guest);
        else await showAll(event);
      }
    } catch (fault) {
      if (fault.name === "AbortError") continue;
      if (isShutOut(fault) && tryAnotherWay(fault)) continue;
      if (isShutOut(fault)) return;
      if (fault.status === 401) return byId("locked").showModal();
    }
    if (!lost) {
      happened("The server is not responding. Retrying …", true);
      showLost();
    }
    lost = true;
    await pause(1000 * AGAIN_SECONDS);
  }
}

byId("unlock").addEventListener("submit", (event) => {
  event.preventDefault();
  keepKey(byId("key").value.trim());
  byId("locked").close();
  watch();
});
watch();
