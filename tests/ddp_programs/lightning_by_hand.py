"""Lightning's manual optimization, which calls DDP's reducer itself, with two optimizers."""

import lightning
import torch
from task import DATA, NET, save


class Module(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net, self.automatic_optimization = NET, False

    def training_step(self, batch):
        for optimizer in self.optimizers():
            with optimizer.toggle_model():
                optimizer.zero_grad()
                loss = torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])
                self.manual_backward(loss)
                self.clip_gradients(optimizer, 0.2, "norm")
                optimizer.step()

    def configure_optimizers(self):
        return [torch.optim.AdamW(self.net[index].parameters(), 1e-2) for index in (0, 2)]


trainer = lightning.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp_find_unused_parameters_true",
    max_epochs=2,
    logger=False,
    enable_progress_bar=False,
)
trainer.fit(Module(), torch.utils.data.DataLoader(DATA, 16))
save(trainer.global_rank)
